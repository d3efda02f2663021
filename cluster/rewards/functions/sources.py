"""Pinned source files: all processes of a function run the code that its first process read.

Only the user's files are pinned. They are compiled from source, because Python's bytecode cache
misses an edit of the same size within one second.
"""

from __future__ import annotations

import hashlib
import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import Any

from cluster.rewards.functions.own_writes import OwnWrites
from cluster.rewards.functions.user_modules import add_lazy_imports, is_user_file

Sources = Mapping[str, bytes]
"""The contents of a function's files, by absolute path."""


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
        self.sources = dict(sources or {})
        self._is_collecting = sources is None
        self._module = call.rpartition(":")[0]
        self._file = os.path.abspath(os.path.expanduser(self._module))
        self._generated: set[str] = set()
        self._started_at = time.time()
        self._is_loaded = False
        self._has_warned = False
        self._edited: set[str] = set()
        self._calls = [OwnWrites()]  # Loading counts as the first call.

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

    def finish_loading(self) -> Sources | None:
        """Stop pinning files. Return them, unless they came from an earlier process."""
        loading = self._calls.pop()
        self._is_loaded = True
        if not self._is_collecting:
            return None
        self._is_collecting = False
        found = add_lazy_imports(self.sources)
        self._generated.update(filter(loading.includes, found.keys() - {self._file}))
        self.sources = {path: found[path] for path in found if path not in self._generated}
        return self.sources

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Let the function import the files that it writes in this block."""
        call = OwnWrites()
        self._calls.append(call)
        try:
            yield
        finally:
            self._calls.remove(call)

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
        if path in self.sources and self._keeps_pin(path):
            return self.sources[path]
        source = Path(path).read_bytes()
        if self._is_collecting:
            self.sources[path] = source
            if self._is_generated(path):  # It may be deleted before the loading ends.
                self._generated.add(path)
        elif not self._has_warned and os.path.getmtime(path) < self._started_at:
            self._has_warned = True
            self._warn(
                path,
                "was not found when the service started, so an edit of it may reach only some "
                "processes; import it at the top of the function's file",
            )
        return source

    def _keeps_pin(self, path: str) -> bool:
        """Unpin a file that the function has written, and report any other change of it."""
        if not list_edited({path: self.sources[path]}):
            return True
        # A later process loads the deployed code, even if an edit arrives while it starts.
        may_unpin = self._is_collecting or self._is_loaded
        if may_unpin and self._is_generated(path):
            self.sources.pop(path, None)
            self._warn(path, "it seems to have written, so this process now reads it from disk")
            return False
        if path not in self._edited:
            self._edited.add(path)
            self._warn(
                path,
                "has changed on disk. It gets the deployed text, even from `importlib.reload`; "
                "deploy again, or keep values that change in a data file",
            )
        return True

    def _is_generated(self, path: str) -> bool:
        oldest_call = next(iter(self._calls), None)
        return path != self._file and oldest_call is not None and oldest_call.includes(path)

    def _warn(self, path: str, text: str) -> None:
        line = f"WARNING: a reward function in {self._module} imports {path}, which {text}"
        print(line, file=sys.stderr, flush=True)
        for call in self._calls:
            call.discount(len(os.fsencode(line)) + 1)
