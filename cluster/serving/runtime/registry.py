"""Registry of the services on this machine: `reward-cluster serve` writes it and clients read it.

A Ray cluster that a program starts for itself has no well-known address, so the program records the
address in one file per service. Only the user can write to the directory. The file stays locked
while the service runs. The lock is released however the process exits, and the next reader removes
unlocked files.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import stat
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO


@dataclass(frozen=True, slots=True)
class ServiceEntry:
    """A running service, with its Ray address and its URL (None if it serves no HTTP)."""

    address: str
    apps: tuple[str, ...]
    http: str | None
    pid: int

    def __str__(self) -> str:
        return f"{', '.join(self.apps)} at {self.http or self.address} (process {self.pid})"


def get_registry_dir() -> Path:
    """Return this user's registry directory, under TMPDIR or /tmp."""
    return Path(tempfile.gettempdir()) / f"reward-cluster-{os.getuid()}"


@contextmanager
def register_service(address: str, apps: Sequence[str], http: str | None) -> Iterator[None]:
    """List a service in this user's registry directory for the duration of the `with` block.

    Clients on this machine read that directory to find the service's Ray address and URL.
    """
    entry = ServiceEntry(address, tuple(apps), http, os.getpid())
    with contextlib.suppress(FileExistsError):
        get_registry_dir().mkdir(mode=0o700)
    if not _is_private(get_registry_dir()):  # Another user controls the directory.
        yield
        return
    path = get_registry_dir() / f"{entry.pid}.json"
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        json.dump(asdict(entry), file)
        file.flush()
        try:
            yield
        finally:
            path.unlink(missing_ok=True)


def list_services() -> list[ServiceEntry]:
    """Return the services that this user is running on this machine."""
    if not _is_private(get_registry_dir()):
        return []
    paths = sorted(path for path in get_registry_dir().glob("*.json") if path.stem.isdecimal())
    return [entry for path in paths if (entry := _read(path))]


def _read(path: Path) -> ServiceEntry | None:
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError), path.open() as file:
        if not _is_locked(file):
            path.unlink(missing_ok=True)
            return None
        values = json.load(file)
        return ServiceEntry(values["address"], tuple(values["apps"]), values["http"], values["pid"])
    return None


def _is_locked(file: IO[str]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def _is_private(path: Path) -> bool:
    """Return whether `path` is a directory that only this user can write to."""
    try:
        info = path.lstat()
    except OSError:
        return False
    others = stat.S_IWGRP | stat.S_IWOTH
    return stat.S_ISDIR(info.st_mode) and info.st_uid == os.getuid() and not info.st_mode & others
