"""Finds the arguments that a callable takes, and those that its code reads."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from inspect import Parameter
from itertools import pairwise
from types import CodeType
from typing import Any

_BY_POSITION = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class Signature:
    """The parameters of a function, a method, a `partial` or an object with `__call__`.

    Attributes:
        parameters: The parameters other than `*args` and `**kwargs`, by name.
        positional: The names of those that can be passed by position, in order.
        required: The names of those without a default.
        takes_any: Whether it takes `**kwargs`, or has no signature, as in compiled code.
        keys: The names that it looks up in `kwargs`, as in `kwargs["solution"]`.
        reads_any: Whether it uses `kwargs` at all.
        forwards: Whether it unpacks `kwargs`, as in `helper(**kwargs)`.
        inner: The function that has the code, without decorators.
    """

    def __init__(self, function: Any, unwrap: bool = True) -> None:
        try:
            every = dict(inspect.signature(function, follow_wrapped=unwrap).parameters)
        except (TypeError, ValueError):
            every = {"kwargs": Parameter("kwargs", Parameter.VAR_KEYWORD)}
        self.parameters = {name: p for name, p in every.items() if p.kind not in _VARIADIC}
        self.positional = [name for name, p in every.items() if p.kind in _BY_POSITION]
        self.required = {name for name, p in self.parameters.items() if p.default is p.empty}
        self.inner = _find_inner(function) if unwrap else function
        self._code: CodeType | None = getattr(self.inner, "__code__", None)
        rest = next((name for name, p in every.items() if p.kind is p.VAR_KEYWORD), "")
        self.takes_any = bool(rest)
        self.keys = set(_find_keys(self._code, rest)) if self._code and rest else set()
        self.reads_any = self.takes_any and self.reads(rest)
        self.forwards = self.takes_any and _unpacks(self._code, rest)

    @property
    def names(self) -> set[str]:
        """The arguments that it asks for by name."""
        return self.parameters.keys() | self.keys

    def takes(self, name: str) -> bool:
        """Return whether it accepts an argument of this name."""
        return self.takes_any or name in self.parameters

    def reads(self, name: str) -> bool:
        """Return whether the code may use the argument `name`."""
        code = self._code
        if code is None or name in code.co_cellvars or "locals" in code.co_names:
            return True
        return name in self.keys or any(_loads(one, name) for one in dis.get_instructions(code))

    def mentions(self, text: str) -> bool:
        """Return whether the string `text` is in the code, or in a function that it names."""
        scope = getattr(self.inner, "__globals__", {})
        helpers = [scope.get(name) for code in _walk(self._code) for name in code.co_names]
        roots = [self._code, *(one.__code__ for one in helpers if inspect.isfunction(one))]
        return any(text in code.co_consts for root in roots for code in _walk(root))

    def spells(self, name: str) -> bool:
        """Return whether its own code has `name` as a string, or as the keyword of a call."""
        constants = [constant for code in _walk(self._code) for constant in code.co_consts]
        return any(name in (one if isinstance(one, tuple) else (one,)) for one in constants)

    def list_helpers(self) -> list[Any]:
        """Return the global functions that the code names, also as `module.function`."""
        names = dict.fromkeys(name for code in _walk(self._code) for name in code.co_names)
        scope = getattr(self.inner, "__globals__", {})
        modules = [vars(scope[name]) for name in names if inspect.ismodule(scope.get(name))]
        found = [each.get(name) for each in (scope, *modules) for name in names]
        return [one for one in found if inspect.isfunction(one) or isinstance(one, partial)]

    def find_decorated(self) -> Any:
        """Return the function inside a decorator that lacks `functools.wraps`, or None."""
        found = []
        for cell in () if self.parameters else getattr(self.inner, "__closure__", None) or ():
            with suppress(ValueError):  # The cell is empty.
                found += [cell.cell_contents] * inspect.isfunction(cell.cell_contents)
        return found[0] if len(found) == 1 else None


def list_wrappers(function: Any) -> list[Signature]:
    """Return the signatures of the decorators' functions around `function`, outermost first."""
    wrappers = []
    while hasattr(function, "__wrapped__"):
        wrappers.append(Signature(function, unwrap=False))
        function = function.__wrapped__
    return wrappers


def is_async(function: Any) -> bool:
    """Return whether a call of `function` returns a coroutine."""
    if isinstance(function, partial):
        return is_async(function.func)
    return any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))


def _find_inner(function: Any) -> Any:
    function = inspect.unwrap(function)
    if isinstance(function, partial):
        return _find_inner(function.func)
    call = type(function).__call__
    return _find_inner(call) if inspect.isfunction(call) else function


def _walk(code: CodeType | None) -> Iterator[CodeType]:
    if code is not None:
        yield code
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                yield from _walk(constant)


def _loads(instruction: dis.Instruction, name: str) -> bool:
    # Since Python 3.13, one instruction may load two variables.
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    return any(kind in instruction.opname for kind in ("LOAD_FAST", "LOAD_DEREF")) and name in names


def _unpacks(root: CodeType | None, variable: str) -> bool:
    return any(
        _loads(one, variable) and after.opname in ("DICT_MERGE", "DICT_UPDATE")
        for code in _walk(root)
        for one, after in pairwise(dis.get_instructions(code))
    )


def _find_keys(root: CodeType, variable: str) -> Iterator[str]:
    """Yield KEY for each `variable["KEY"]`, `variable.get("KEY")` and `variable.pop("KEY")`."""
    for code in _walk(root):
        is_after_load = False
        for one in dis.get_instructions(code):
            if is_after_load and one.opname == "LOAD_CONST" and isinstance(one.argval, str):
                yield one.argval
            is_lookup = one.opname in ("LOAD_METHOD", "LOAD_ATTR") and one.argval in ("get", "pop")
            is_lookup |= one.opname == "EXTENDED_ARG"
            is_after_load = _loads(one, variable) or (is_after_load and is_lookup)
