"""Pinned source files: all processes of a function run the code that its first process read.

Only the user's files are pinned. They are compiled from source, because Python's bytecode cache
misses an edit of the same size within one second.
"""

from __future__ import annotations

import hashlib
import math
import os
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import Any

from cluster.rewards.functions.user_modules import add_lazy_imports, is_user_file

Sources = Mapping[str, bytes]
"""The contents of a function's files, by absolute path."""
SPAWN_EVENTS = frozenset({"subprocess.Popen", "os.system", "os.fork", "os.posix_spawn"})
CLOCK_TICK_S = 0.02
"""How far a file's time can lag behind the clock."""


def digest_sources(sources: Sources) -> str:
    """Return a digest of the files' names and contents, whichever folder they are in."""
    files = sorted((Path(path).name, source) for path, source in sources.items())
    return hashlib.sha256(repr(files).encode()).hexdigest()[:16]


def list_edited(sources: Sources) -> list[str]:
    """Return the files that have changed on disk, or are gone."""

    def read(path: str) -> bytes | None:
        try:
            return Path(path).read_bytes()
        except OSError:
            return None

    return [path for path, source in sources.items() if read(path) != source]


def is_pinned(path: Path) -> bool:
    """Return whether this process can import `path` without reading it."""
    importers = (each for each in sys.meta_path if isinstance(each, PinnedImporter))
    return any(os.path.abspath(path) in each.sources for each in importers)


class PinnedImporter:
    """Makes a worker process import the user's files from memory.

    Args:
        call: The reward's `call`. Its own file is pinned even if it is installed.
        sources: The files of an earlier process, or None to pin those that this one reads.
    """

    def __init__(self, call: str, sources: Sources | None) -> None:
        self.sources, self._is_collecting = dict(sources or {}), sources is None
        self._module = call.rpartition(":")[0]
        self._file = os.path.abspath(os.path.expanduser(self._module))
        self._generated: set[str] = set()
        self._started_at, self._has_warned = time.time(), False
        self._spawned_at = math.inf

    def install(self) -> None:
        """Take over the imports of this process, for the rest of its life."""
        get_cached_code = SourceFileLoader.get_code

        def get_code(loader: SourceFileLoader, fullname: str) -> CodeType | None:
            path = os.path.abspath(loader.path)
            if fullname == self._module or path == self._file or is_user_file(path):
                return loader.source_to_code(self._read(path), path)
            return get_cached_code(loader, fullname)

        # A finder alone would miss the files that are loaded by their path.
        loader_class: Any = SourceFileLoader
        loader_class.get_code = get_code
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)
        sys.addaudithook(self._unpin_generated)

    def finish_loading(self) -> Sources | None:
        """Stop pinning files. Return them, unless they came from an earlier process."""
        if not self._is_collecting:
            return None
        self._is_collecting = False
        found = add_lazy_imports(self.sources)
        self.sources = {path: found[path] for path in found if path not in self._generated}
        return self.sources

    def begin_call(self) -> None:
        """Forget earlier child processes, so that an edit since is not taken for their output."""
        self._spawned_at = math.inf

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        """Find a pinned module, whose file may have been moved or deleted."""
        folders = [each for each in (sys.path if path is None else path) if isinstance(each, str)]
        for i, folder in enumerate(folders):
            stem = os.path.normpath(os.path.join(folder, name.rpartition(".")[2]))
            for file in (f"{stem}/__init__.py", f"{stem}.py"):
                if file in self.sources and not os.path.exists(file):
                    earlier = PathFinder.find_spec(name, folders[:i])
                    is_shadowed = earlier is not None and earlier.origin is not None
                    return None if is_shadowed else spec_from_file_location(name, file)
        return None

    def _read(self, path: str) -> bytes:
        with suppress(OSError):  # A child process of this call may have written the file.
            if self._spawned_at <= os.path.getctime(path) <= time.time():
                self.sources.pop(path, None)
        if path in self.sources:
            return self.sources[path]
        source = Path(path).read_bytes()
        if self._is_collecting:
            self.sources[path] = source
        elif not self._has_warned and os.path.getmtime(path) < self._started_at:
            self._has_warned = True
            print(
                f"WARNING: {self._module} imports {path}, which was not found when the service "
                "started, so an edit of it may reach only some processes; import it at the top of "
                "the function's file",
                file=sys.stderr,
                flush=True,
            )
        return source

    def _unpin_generated(self, event: str, args: tuple[Any, ...]) -> None:
        """Leave out the files that this process writes, such as a response's program."""
        if event in SPAWN_EVENTS:
            self._spawned_at = min(self._spawned_at, time.time() - CLOCK_TICK_S)
        if event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR):
            file = str(args[0])
        elif event == "os.rename":
            file = str(args[1])
        else:
            return
        if file.endswith(".py"):
            self.sources.pop(path := os.path.abspath(file), None)
            if self._is_collecting:
                self._generated.add(path)
