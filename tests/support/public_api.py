"""The names in ops/public_api.toml, and the classes that their signatures lead to."""

from __future__ import annotations

import dataclasses
import inspect
import re
import tomllib
import typing
from collections.abc import Iterable, Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

PUBLIC_API = Path(__file__).parents[2] / "ops/public_api.toml"


def read_public_names() -> set[str]:
    """Return `module:name` for every entry of the public API."""
    modules = tomllib.loads(PUBLIC_API.read_text("utf-8"))
    return {f"{module}:{name}" for module, names in modules.items() for name in names}


def reachable_classes(names: Iterable[str]) -> set[str]:
    """Return the classes that public functions take or return, and the types of their fields."""
    classes: dict[type, str] = {}
    pending = [thing(name) for name in names]
    while pending:
        for cls in _annotated_classes(pending.pop()):
            if cls not in classes and not cls.__name__.startswith("_"):
                classes[cls] = f"{cls.__module__}:{cls.__name__}"
                pending.append(cls)
    return set(classes.values())


def _annotated_classes(public: Any) -> Iterator[type]:
    """Yield the package's classes in the annotations of a function, dataclass or TypedDict."""
    if inspect.isfunction(public):
        owners = [public]
    elif dataclasses.is_dataclass(public) or typing.is_typeddict(public):
        owners = [cls for cls in public.__mro__ if cls.__module__.startswith("cluster")]
        yield public
    else:
        return
    for owner in owners:
        # Names are looked up one by one: `get_type_hints` fails on type-checking imports.
        namespace = vars(import_module(owner.__module__))
        for word in re.findall(r"\w+", str(list(inspect.get_annotations(owner).values()))):
            yield from _classes_in(namespace.get(word))


def _classes_in(hint: Any) -> Iterator[type]:
    if inspect.isclass(hint) and hint.__module__.startswith("cluster."):
        yield hint
    for argument in hint if isinstance(hint, list) else typing.get_args(hint):
        yield from _classes_in(argument)


def thing(name: str) -> Any:
    """Return the object `module:name`, or None if it is missing or is a module."""
    module, _, attribute = name.partition(":")
    try:
        found = getattr(import_module(module), attribute, None)
    except ImportError:
        return None
    return None if isinstance(found, ModuleType) else found
