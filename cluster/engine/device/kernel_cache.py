"""The folders in which compiled kernels are cached.

They hold executable code, so only the current user may have write access to them. A folder that
the user names in a variable is never replaced by another.
"""

from __future__ import annotations

import os
import socket
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from cluster.config import EngineConfig

CACHE_VARIABLE = "XDG_CACHE_HOME"
TRITON_VARIABLES = ("TRITON_CACHE_DIR", "TRITON_HOME")
SPARE_ROOTS = ("/tmp", "/var/tmp", "/dev/shm")


def ensure_cache_folder() -> Path:
    """Create and return the folder for the CPU kernels. Raises OSError if there is none."""
    if root := os.environ.get(CACHE_VARIABLE):
        return _ensure_private(Path(root, "reward-cluster"))
    try:
        return _ensure_private(Path.home() / ".cache" / "reward-cluster")
    except (OSError, RuntimeError):  # RuntimeError means that the user has no home folder.
        return ensure_local_folder()


def ensure_local_folder() -> Path:
    """Create and return a temporary folder of this user and node, or raise OSError."""
    # The host's name separates the nodes if TMPDIR is on a network file system.
    name = f"reward-cluster-kernels-{os.getuid()}-{socket.gethostname()}"
    roots = dict.fromkeys((tempfile.gettempdir(), *SPARE_ROOTS))
    for root in roots:
        with suppress(OSError):
            if not os.statvfs(root).f_flag & (os.ST_NOEXEC | os.ST_RDONLY):
                return _ensure_private(Path(root, name))
    raise OSError(
        f"neither the home folder nor any of {', '.join(roots)} can hold a private cache of "
        "executable files; set TMPDIR to a folder that can"
    )


def use_local_triton_cache(config: EngineConfig) -> None:
    """Move Triton's cache out of the home folder, in one of this package's own workers.

    On a network file system, nodes that compile at once replace files that the others have open.
    """
    if config.device != "cpu" and config.layers != "compiled":  # Inductor has its own local cache.
        _redirect_triton()


def ensure_triton_cache() -> None:
    """Move Triton's cache only if it is not writable, because a user's program may share it."""
    default = Path(os.path.expanduser("~/.triton/cache"))
    nearest = next(filter(os.path.exists, (default, *default.parents)))
    is_writable = os.path.isdir(nearest) and os.access(nearest, os.W_OK | os.X_OK)
    if not (default.is_absolute() and is_writable):
        _redirect_triton()


def _redirect_triton() -> None:
    if not any(os.environ.get(name) for name in TRITON_VARIABLES):
        with suppress(OSError):  # Triton then tries its default, and reports a failure.
            os.environ["TRITON_CACHE_DIR"] = str(ensure_local_folder() / "triton")


def _ensure_private(folder: Path) -> Path:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    status = folder.lstat()
    others_write = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or others_write:
        raise OSError(
            f"the kernel cache {folder} must be a folder that only the current user can write to; "
            "fix its permissions, or set XDG_CACHE_HOME to another folder"
        )
    return folder
