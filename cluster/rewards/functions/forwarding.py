"""Finds the trainer's function behind a wrapper that only passes its `**kwargs` on."""

from __future__ import annotations

from typing import Any

from cluster.errors import ConfigError
from cluster.rewards.functions.conventions import CHECKER, Convention, find_convention
from cluster.rewards.functions.signature import Signature, list_wrappers

_OWN_NAMES = ("response", "messages", "parsed")


def find_forwarded(
    call: str, function: Any, signature: Signature
) -> tuple[Signature, Convention] | None:
    """Return the signature and convention of that function, or None if there is none.

    Raises:
        ConfigError: The wrapper could be meant for several functions.
    """
    decorated = None if signature.keys else signature.find_decorated()
    if decorated and (convention := _find_marked(decorated)):
        return Signature(decorated), convention
    wrappers = [*list_wrappers(function), signature]
    if not signature.forwards or any(map(_takes_own_arguments, wrappers)):
        return None
    marked = []
    has_own = False
    helpers = list(dict.fromkeys(signature.list_helpers()))
    for helper in helpers:
        inner = Signature(helper)
        convention = _find_marked(helper)
        if convention:
            if not any(each.spells(convention.markers[0]) for each in wrappers):
                marked.append((inner, convention))
        elif _takes_own_arguments(inner):
            has_own = True
        elif inner.forwards:
            wrappers.append(inner)
            helpers += [one for one in dict.fromkeys(inner.list_helpers()) if one not in helpers]
    if has_own:  # Forwarding to a function that lacks a required argument cannot be silent.
        marked = [each for each in marked if each[0].required.isdisjoint(each[1].markers)]
    if not marked:
        return None
    if has_own or len(marked) > 1 or not signature.names <= marked[0][0].names:
        names = ", ".join(getattr(inner.inner, "__name__", "a function") for inner, _ in marked)
        raise ConfigError(
            f"{call} passes its `**kwargs` on and uses {names}, so its convention is ambiguous; "
            "give it the parameters that it needs, such as `solution_str` (verl), `completions` "
            "(TRL) or `response`"
        )
    return marked[0]


def _find_marked(function: Any) -> Convention | None:
    convention = find_convention(function, Signature(function))
    return convention if convention and convention.markers and convention is not CHECKER else None


def _takes_own_arguments(signature: Signature) -> bool:
    return any(name in signature.names or signature.spells(name) for name in _OWN_NAMES)
