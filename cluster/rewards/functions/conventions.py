"""The calling conventions of reward functions, and how a signature selects one.

The table follows the code that calls the functions: `NaiveRewardManager` and `BatchRewardManager`
in verl 0.9, `_calculate_rewards` in TRL 1.20 (which open-r1 uses), `compute_rewards_per_func` in
ms-swift 4.6, `SingleTurnAgentExecutor` in OpenRLHF 0.11, and `async_rm` in slime.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from cluster.data.trainer_values import COMPLETION, PROMPT, QUERY, SAMPLE, TEXT
from cluster.rewards.functions.signature import Signature, list_wrappers

SETTINGS = "@settings"
"""The reward's `kwargs` as attributes, in place of a trainer's command-line arguments."""


@dataclass(frozen=True)
class Convention:
    """How one trainer calls a reward function.

    Attributes:
        name: The trainer's name.
        markers: The parameters by which a function is recognized.
        positional: The values that are passed by position, whatever their parameters' names.
        keywords: The value for each parameter that is passed by keyword.
        is_batched: Whether arguments and results are lists, with an entry per response.
        has_columns: Whether the trainer passes each dataset column by keyword.
        may_decline: Whether None means that the function does not apply to a response.
        always_passed: The columns that every call has, so that their defaults are never used.
        unavailable: The arguments that exist only in the trainer's process.
    """

    name: str
    markers: tuple[str, ...] = ()
    positional: tuple[str, ...] = ()
    keywords: Mapping[str, str] = field(default_factory=dict)
    is_batched: bool = False
    has_columns: bool = False
    may_decline: bool = False
    always_passed: tuple[str, ...] = ("ground_truth",)
    unavailable: tuple[str, ...] = ()


_VERL_COLUMNS = ("data_source", "ground_truth", "extra_info")
_TEXT_NAMES = ("response", "model_output", "predict_str", "prediction", "completion")
_TRAINER_OBJECTS = ("trainer_state", "environments")

OURS = Convention("reward-cluster")
VERL = Convention(
    "verl",
    ("solution_str",),
    keywords={"solution_str": TEXT, **{name: name for name in _VERL_COLUMNS}},
    always_passed=_VERL_COLUMNS,
)
VERL_BATCH = Convention(
    "verl",
    ("solution_strs",),
    keywords={"solution_strs": TEXT, **{f"{name}s": name for name in _VERL_COLUMNS}},
    is_batched=True,
    always_passed=_VERL_COLUMNS,
)
TRL = Convention(
    "TRL",
    ("completions", "completion_ids"),
    keywords={"prompts": PROMPT, "completions": COMPLETION},
    is_batched=True,
    has_columns=True,
    may_decline=True,
    unavailable=_TRAINER_OBJECTS,
)
MS_SWIFT = Convention(
    "ms-swift",
    positional=(TEXT,),
    is_batched=True,
    has_columns=True,
    may_decline=True,
    unavailable=_TRAINER_OBJECTS[:1],
)
OPENRLHF = Convention("OpenRLHF", ("queries",), (QUERY, PROMPT, "label"), is_batched=True)
SLIME = Convention("slime", positional=(SETTINGS, SAMPLE))
SLIME_BATCH = Convention("slime", positional=(SETTINGS, SAMPLE), is_batched=True)
CHECKER = Convention(
    "checker",
    _TEXT_NAMES,
    keywords={
        **dict.fromkeys(_TEXT_NAMES, TEXT),
        **{name: name for name in (*_VERL_COLUMNS, "label", "metadata")},
    },
)
"""The functions to which verl's and slime's own reward functions pass a text and its reference."""


def find_convention(function: Any, signature: Signature) -> Convention | None:
    """Return the convention of a callable, or None if no convention would give it the response."""
    names = signature.names
    first = signature.positional[:2]
    if any(cls.__name__ in ("ORM", "AsyncORM") for cls in type(function).__mro__) and first:
        return MS_SWIFT
    wrappers = list_wrappers(function)  # One may adapt a trainer's function to our convention.
    if "parsed" in signature.parameters:
        return OURS
    if outer := next((each for each in (*wrappers, signature) if "response" in each.names), None):
        for convention in (TRL, VERL_BATCH):
            if convention.markers[0] in outer.required & names:  # `response` is a column.
                return convention
        if outer is not signature:
            return OURS
    if "response" in names:
        is_open = signature.takes("messages") or wrappers
        return CHECKER if not is_open and "label" in names else OURS
    if first[:1] == ["args"] and len(first) == 2 and first[1].startswith("sample"):
        return SLIME_BATCH if first[1] == "samples" else SLIME
    if not names.isdisjoint(TRL.markers):
        return TRL
    if "messages" in names and signature.takes_any:
        return OURS
    for convention in (VERL, VERL_BATCH):
        if not names.isdisjoint(convention.markers):
            return convention
    if first[:1] == [*OPENRLHF.markers] and len(signature.positional) >= len(OPENRLHF.positional):
        return OPENRLHF
    if not (signature.takes_any or names.isdisjoint(CHECKER.markers)):
        return CHECKER
    return OURS if signature.takes_any or wrappers else None
