"""The training step as an argument of reward functions: which ones get it, and with what value."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from cluster.errors import IncompleteInput
from cluster.rewards.functions.signature import Signature, list_wrappers

STEP_PARAMETER = "step"


def wants_step(function: Any, signature: Signature, settings: Mapping[str, Any]) -> bool:
    """Return whether a function names `step`, and no setting, `partial` or decorator gives it."""
    is_bound = isinstance(function, partial) and STEP_PARAMETER in function.keywords
    if is_bound or STEP_PARAMETER in settings:
        return False
    for wrapper in list_wrappers(function):
        if STEP_PARAMETER in wrapper.names:
            return True
        if not wrapper.takes_any or wrapper.spells(STEP_PARAMETER):
            return False
    return STEP_PARAMETER in signature.names


def requires_step(function: Any, signature: Signature) -> bool:
    """Return whether the outermost code that names `step` has no default for it."""
    named = (each for each in (*list_wrappers(function), signature) if STEP_PARAMETER in each.names)
    return STEP_PARAMETER in next(named, signature).required


def make_missing_step_error(call: str) -> IncompleteInput:
    """Return the error for a function that requires a step, in a call without one."""
    return IncompleteInput(
        f"{call} requires `step`, but the caller sent no training step; pass `step=N` to `score`, "
        '`"step": N` over HTTP or `--step N` on the command line, send a column `step` in '
        "`fields`, or give the parameter a default"
    )
