"""Actor facade: a thin wrapper class that Ray registers in place of the real client actor class.

A process that looks up an actor unpickles the actor's class to learn its methods. The pickle of an
ordinary class refers to every method by name, so it fails to load in a trainer whose release of
this package lacks one of them, and Ray then rejects positional arguments. The facade is pickled by
value and refers only to the standard library, so any process can load it. It imports the real class
only in the actor's process.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from importlib import import_module
from typing import Any

import cluster


def make_facade(cls: type[Any], control_group: str) -> type[Any]:
    """Return a class with the same name that forwards the public methods of `cls`.

    The new class also has a method `package_version`. If an actor handle has this method, a client
    knows that the actor accepts the request format of `cluster.serving.wire`.

    That method must not be defined on `cls`. For an actor from an older release, Ray builds the
    handle from the caller's own copy of `cls`, so the old actor would appear to have it too.
    """
    module, name, version = cls.__module__, cls.__name__, cluster.__version__

    def __init__(self: Any, *args: Any) -> None:
        self.target = getattr(import_module(module), name)(*args)

    async def package_version(self: Any) -> str:
        return version

    package_version.__ray_concurrency_group__ = control_group  # type: ignore[attr-defined]
    methods = {
        method_name: _make_forwarder(method_name, method)
        for method_name, method in inspect.getmembers(cls, inspect.isfunction)
        if not method_name.startswith("_")
    }
    members = {"__init__": __init__, "package_version": package_version, "__module__": module}
    return type(name, (), methods | members)


def _make_forwarder(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    async def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        return await getattr(self.target, name)(*args, **kwargs)

    async def stream(self: Any, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        async with aclosing(getattr(self.target, name)(*args, **kwargs)) as values:
            async for value in values:
                yield value

    forwarder: Any = stream if inspect.isasyncgenfunction(inspect.unwrap(method)) else call
    forwarder.__name__, forwarder.__doc__ = name, method.__doc__
    forwarder.__signature__ = inspect.signature(method)
    # `ray.method` stores its options as attributes of the function.
    vars(forwarder).update({k: v for k, v in vars(method).items() if k.startswith("__ray_")})
    return forwarder  # type: ignore[no-any-return]
