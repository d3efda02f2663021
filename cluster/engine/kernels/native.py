"""Compilation and loading of the package's C++ sources.

Each library is compiled once per machine and cached under a hash of its sources and flags. That
needs a compiler, the CPU features of the library, and a private cache folder. If one is missing,
the engine uses torch's kernels.
"""

from __future__ import annotations

import ctypes
import functools
import hashlib
import logging
import os
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

from cluster.engine.device.cpu_features import has_features
from cluster.engine.device.kernel_cache import (
    CACHE_VARIABLE,
    ensure_cache_folder,
    ensure_local_folder,
)

log = logging.getLogger(__name__)

COMPILERS = ("g++", "c++", "clang++")
FLAGS = ("-O3", "-std=c++17", "-fPIC", "-shared", "-fopenmp")
INCLUDE_FOLDER = Path(__file__).parent
COMPILE_TIMEOUT_S = 300.0
CHECKSUM_BYTES = hashlib.sha256().digest_size

failures: dict[Path, str] = {}
"""Why `load_library` last failed for each source file, with the remedy if it is known."""


@functools.cache
def load_library(source: Path, features: tuple[str, ...]) -> ctypes.CDLL | None:
    """Compile and load `source` for the CPU `features`, which are named as in `-m` flags.

    Returns:
        The library, or None if the CPU lacks a feature or the build fails. A failed build and a
        missing compiler are logged as warnings.
    """
    if not has_features(features):
        return None
    compiler = find_compiler()
    if compiler is None:
        _report_failure(
            source,
            f"no C++ compiler was found (tried $CXX, or else {', '.join(COMPILERS)}); install g++, "
            "or set CXX to a C++ compiler",
        )
        return None
    command = [*compiler, *FLAGS, f"-I{INCLUDE_FOLDER}", *(f"-m{feature}" for feature in features)]
    headers = b"".join(path.read_bytes() for path in sorted(INCLUDE_FOLDER.rglob("*.h")))
    build_inputs = source.read_bytes() + headers + "\0".join(command).encode()
    name = f"{source.stem}-{hashlib.sha256(build_inputs).hexdigest()[:16]}.so"
    try:
        return _load_cached([*command, str(source)], name)
    except (OSError, RuntimeError, subprocess.SubprocessError) as error:
        _report_failure(source, (getattr(error, "stderr", None) or str(error)).strip())
        return None


def _report_failure(source: Path, reason: str) -> None:
    failures[source] = reason
    log.warning(
        "Cannot compile the CPU kernels in %s, so scoring is slower. For full speed, fix this "
        "error and restart: %s",
        source.name,
        reason,
    )


def find_compiler() -> list[str] | None:
    """Return the command in $CXX with its arguments, or else the first of `COMPILERS` found."""
    commands = [shlex.split(os.environ["CXX"])] if os.environ.get("CXX") else []
    for command in commands or [[name] for name in COMPILERS]:
        if path := shutil.which(command[0]):
            return [path, *command[1:]]
    return None


def has_c_compiler() -> bool:
    """Return whether there is a C compiler where Triton looks for one."""
    names = [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"]
    return any(map(shutil.which, names))


def _load_cached(command: list[str], name: str) -> ctypes.CDLL:
    folder = ensure_cache_folder()
    try:
        return _load(command, folder / name)
    except OSError:  # The home folder is read-only, or is mounted with `noexec`.
        if os.environ.get(CACHE_VARIABLE):
            raise
        return _load(command, ensure_local_folder() / name)


def _load(command: list[str], library: Path) -> ctypes.CDLL:
    """Load `library`, compiling it first if it is missing, damaged or cannot be loaded."""
    if library.exists():
        try:
            _verify_checksum(library)
            return ctypes.CDLL(str(library))
        except OSError as error:
            log.info(
                "Recompiling the kernel library %s, which cannot be loaded: %s", library, error
            )
    _compile(command, library)
    return ctypes.CDLL(str(library))


def _verify_checksum(library: Path) -> None:
    """Raise OSError if `library` is damaged. Loading a truncated one would end in SIGBUS."""
    data = library.read_bytes()
    if hashlib.sha256(data[:-CHECKSUM_BYTES]).digest() != data[-CHECKSUM_BYTES:]:
        raise OSError("its checksum is missing or wrong")


def _compile(command: list[str], library: Path) -> None:
    """Compile `library` and write it atomically, because another process may compile it too."""
    with tempfile.TemporaryDirectory(dir=library.parent) as folder:
        output = Path(folder) / library.name
        full = [*command, "-o", str(output)]
        subprocess.run(full, check=True, capture_output=True, text=True, timeout=COMPILE_TIMEOUT_S)
        with output.open("r+b") as file:  # The dynamic loader ignores trailing bytes.
            file.write(hashlib.sha256(file.read()).digest())
        output.replace(library)
