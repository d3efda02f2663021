"""The public surface as JSON: `python -P tests/support/surface.py > FILE`.

Each name maps to the words that it accepts. `!` marks a required parameter, and a number is the
position of a parameter that may be passed positionally.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import re
import tomllib
import typing
from collections.abc import Collection, Iterable, Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import click
import yaml
from click.testing import CliRunner

import cluster
from cluster.cli import main
from cluster.config import HttpConfig
from cluster.serving.http.app import build_http_app

Surface = dict[str, dict[str, Any]]
PUBLIC_API = Path(__file__).parents[2] / "ops/public_api.toml"
IN_CONFIGS = {
    "cluster.serving.replica.router:RosterRouter",
    "cluster.serving.http.ingress_router:IngressRouter",
}
"""Classes that only Serve's stored deployment configs name. They only have to exist."""
CONFIGS = ("engine", "train", "ppo", "raft", "dpo")


def surface(names: Collection[str]) -> Surface:
    """Return the current surface, with those `module:name` entries of `names` that exist."""
    from cluster.cli import main

    source = "".join(path.read_text() for path in Path(cluster.__path__[0]).rglob("*.py"))
    return {
        "python": _python(names),
        "pickles": dict(_pickle_layouts(names)),
        "commands": dict(_commands(main, "reward-cluster")),
        "config": {name: _printed(name) for name in CONFIGS},
        "http": dict(_routes()),
        "metrics": dict(re.findall(r'Metric\(\s*"\w+",\s*"(\w+)",\s*()', source)),
        "environment": dict(re.findall(r'"(REWARD_[A-Z_]+)"()', source)),
    }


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


def _pickle_layouts(names: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield each public dataclass with its fields, in the order in which they are pickled."""
    for cls in map(thing, names):
        if dataclasses.is_dataclass(cls):
            fields = " ".join(field.name for field in dataclasses.fields(cls))
            yield f"{cls.__module__}:{cls.__name__}", fields


def thing(name: str) -> Any:
    """Return the object `module:name`, or None if it is missing or is a module."""
    module, _, attribute = name.partition(":")
    try:
        found = getattr(import_module(module), attribute, None)
    except ImportError:
        return None
    return None if isinstance(found, ModuleType) else found


def _python(names: Iterable[str]) -> dict[str, str]:
    """Describe each of `names` once, along with the public methods and fields of classes."""
    found: dict[str, str] = {}
    first: dict[int, str] = {}
    for name in sorted(names, key=lambda name: (name.count("."), name)):
        one = thing(name)
        if one is None:
            continue
        if name in IN_CONFIGS:
            found[name] = ""
            continue
        if (known := first.setdefault(id(one), name)) != name:
            found[name] = f"is {known}"
            continue
        found[name] = _parameters(one)
        own = [cls for cls in getattr(one, "__mro__", ()) if cls.__module__.startswith("cluster")]
        for key in {key for cls in own for key in [*vars(cls), *inspect.get_annotations(cls)]}:
            if not key.startswith("_"):
                found[f"{name}.{key}"] = _parameters(getattr(one, key, None))
    return found


def _parameters(found: Any) -> str:
    if typing.get_origin(found) is not None:  # Only some builds give an alias a signature.
        return ""
    try:
        parameters = inspect.signature(found).parameters.values()
    except (TypeError, ValueError):  # a constant
        return ""
    words = []
    for place, one in enumerate(parameters):
        has_to = one.default is one.empty and one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL)
        where = "" if one.kind in (one.KEYWORD_ONLY, one.VAR_KEYWORD) else f"{place}."
        words.append(f"{'!' if has_to else ''}{where}{one.name}")
    return " ".join(words)


def _commands(command: click.Command, path: str) -> Iterator[tuple[str, str]]:
    """Yield each command with its flags, their choices and its arguments."""
    words = []
    for one in command.params:
        names = [*one.opts, *one.secondary_opts]
        choices = [f"{names[0]}={choice}" for choice in getattr(one.type, "choices", ())]
        words += [f"{'!' if one.required else ''}{name}" for name in names] + choices
    yield path, " ".join(words)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            yield from _commands(below, f"{path} {name}")


def _printed(name: str) -> Any:
    """Return the config that `reward-cluster config` prints."""
    return yaml.safe_load(CliRunner().invoke(main, ["config", name]).output)


def _routes() -> Iterator[tuple[str, str]]:
    """Yield each route with the request and response fields that OpenAPI lists."""
    nobody: Any = object()
    app = build_http_app(nobody, HttpConfig(), inspector=nobody)
    document = app.openapi()

    def fields(schema: Any, path: str, seen: tuple[str, ...] = ()) -> Iterator[str]:
        if reference := schema.get("$ref", ""):
            if reference in seen:
                return
            schema = document["components"]["schemas"][reference.rpartition("/")[2]]
            seen = (*seen, reference)
        for one in [*schema.get("anyOf", ()), *schema.get("oneOf", ()), schema.get("items", {})]:
            if one:
                yield from fields(one, path, seen)
        for name, below in schema.get("properties", {}).items():
            yield f"{path}{name}"
            yield from fields(below, f"{path}{name}.", seen)

    for route in _flat(app.routes):
        for method in sorted(getattr(route, "methods", None) or ()):
            yield f"{method} {route.path}", ""
    for path, calls in document["paths"].items():
        for method, call in calls.items():
            parts = {"": call.get("requestBody", {}), "200:": call["responses"].get("200", {})}
            words = [
                field
                for mark, part in parts.items()
                for content in part.get("content", {}).values()
                for field in fields(content.get("schema", {}), mark)
            ]
            yield f"{method.upper()} {path}", " ".join(dict.fromkeys(words))


def _flat(routes: Iterable[Any]) -> Iterator[Any]:
    """Yield the routes, including those of nested routers."""
    for route in routes:
        below = getattr(getattr(route, "original_router", None), "routes", None)
        if below is None:
            yield route
        else:
            yield from _flat(below)


if __name__ == "__main__":
    for i, (part, names) in enumerate(sorted(surface(read_public_names()).items())):
        print("}," if i else "{", f"{json.dumps(part)}: {{")
        lines = [f"{json.dumps(name)}: {json.dumps(names[name])}" for name in sorted(names)]
        print(*lines, sep=",\n")
    print("}}")
