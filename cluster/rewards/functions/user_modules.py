"""Finds the user's own modules that a function may import later, without running them."""

from __future__ import annotations

import ast
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

MAX_SEARCHED_BYTES = 2 * 2**20
"""Limits the search, which can lead into the checkout of a large library."""
_LIBRARY_ROOTS = (f"{Path(os.__file__).parent}/", f"{Path(__file__).parents[2]}/")
_LIBRARY_FOLDER = re.compile(r"/((site|dist)-packages|(transformers|evaluate|datasets)_modules)/")
"""Installed packages, and the code that Hugging Face's libraries download."""


def is_user_file(path: str) -> bool:
    """Return whether an absolute path is outside Python, this package and installed packages."""
    return not (path.startswith(_LIBRARY_ROOTS) or _LIBRARY_FOLDER.search(path))


def add_lazy_imports(loaded: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the `loaded` files, and those of the user's files that their imports name.

    The files in the folder of the first one are searched before all others.
    """
    sources = dict(loaded)
    n_bytes = 0
    home = os.path.dirname(next(iter(sources), ""))
    near = deque[str]()
    far = deque[str]()
    for path in sources:
        (near if os.path.dirname(path) == home else far).append(path)
    while (near or far) and n_bytes < MAX_SEARCHED_BYTES:
        importer = (near or far).popleft()
        n_bytes += len(sources[importer])
        for file in _list_candidates(Path(importer).parent, sources[importer]):
            if (path := os.path.abspath(file)) not in sources and is_user_file(path):
                with suppress(OSError):
                    sources[path] = file.read_bytes()
                    (near if os.path.dirname(path) == home else far).append(path)
    return sources


def _list_candidates(folder: Path, source: bytes) -> Iterator[Path]:
    """Yield the files that a module in `folder` may import. Not all of them exist."""
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError, RecursionError):  # Its import reports that.
        return
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _resolve(alias.name.split("."))
        elif isinstance(node, ast.ImportFrom):
            package = node.module.split(".") if node.module else []
            for parts in ([*package, alias.name] for alias in node.names):
                base = folder.joinpath(*[".."] * (node.level - 1))
                yield from _descend([base], parts) if node.level else _resolve(parts)


def _resolve(parts: Sequence[str]) -> Iterator[Path]:
    with suppress(ImportError, ValueError):
        if spec := find_spec(parts[0]):  # A dotted name would import its parents.
            if spec.origin and spec.origin.endswith(".py"):
                yield Path(spec.origin)
            yield from _descend(map(Path, spec.submodule_search_locations or ()), parts[1:])


def _descend(folders: Iterable[Path], parts: Sequence[str]) -> Iterator[Path]:
    for folder in folders:
        for i, part in enumerate(parts):
            parent = folder.joinpath(*parts[:i])
            yield from (parent / part / "__init__.py", parent / f"{part}.py")
