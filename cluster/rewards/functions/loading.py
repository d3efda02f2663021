"""Imports what a reward's `call` names, from a module or a file."""

from __future__ import annotations

import importlib
import inspect
import sys
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any

from cluster.errors import ConfigError
from cluster.rewards.functions.sources import is_pinned


def is_call_path(call: str) -> bool:
    """Return whether `call` has the form `package.module:name` or `path/to/file.py:name`."""
    source, _, name = call.rpartition(":")
    return _is_dotted_name(name) and (_is_dotted_name(source) or source.endswith(".py"))


def _is_dotted_name(text: str) -> bool:
    return all(part.isidentifier() for part in text.split("."))


def import_callable(call: str) -> Any:
    """Return the function, class or callable object that `call` names. Raises ConfigError."""
    source, _, name = call.rpartition(":")
    module = None
    try:
        module = _import(source)
        found = attrgetter(name)(module)
    except (Exception, SystemExit) as error:
        remedy = (
            "The file and what it imports must be on every node that runs rewards; a relative "
            f"path starts at {Path.cwd()}"
            if source.endswith(".py")
            else "The module must be in the service's environment; check `runtime_env` and "
            "PYTHONPATH"
        )
        remedy = "Correct that line" if isinstance(error, SyntaxError) else remedy
        remedy = "Check the name after the colon" if module else remedy
        raise ConfigError(
            f"the function {call!r} cannot be imported: {type(error).__name__}: {error}. {remedy}"
        ) from None
    if not callable(found):
        raise ConfigError(
            f"a reward's `call` setting must name a function, but {call!r} is a "
            f"{type(found).__name__}"
        )
    parent, _, method = name.rpartition(".")
    owner = attrgetter(parent)(module) if parent else None
    is_unbound = inspect.isclass(owner) and inspect.isfunction(found)
    if is_unbound and [*inspect.signature(found).parameters][:1] == ["self"]:
        raise ConfigError(
            f"{call!r} needs an instance of {parent}; make it a static method, or create an "
            f"instance in that module and name `INSTANCE.{method}`"
        )
    return found


def _import(source: str) -> ModuleType:
    path = Path(source).expanduser().absolute()
    if not source.endswith(".py"):
        return importlib.import_module(source)
    if not (path.is_file() or is_pinned(path)):
        if "/" not in source and Path(source).stem.isidentifier():
            try:
                return importlib.import_module(source)  # A package may have a module named `py`.
            except ModuleNotFoundError:
                pass
        raise FileNotFoundError(f"there is no file {path}")
    # The file can then import its neighbours, and processes that it spawns can import it.
    sys.path.append(str(path.parent))
    known = find_spec(path.stem) if path.stem.isidentifier() else None
    if known and known.origin and Path(known.origin).resolve() == path.resolve():
        return importlib.import_module(path.stem)
    spec = spec_from_file_location("_reward_file", path)
    assert spec
    assert spec.loader
    module = sys.modules[spec.name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
