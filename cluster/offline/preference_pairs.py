"""Chooses a preference pair for DPO from the scored responses to a prompt.

Chosen and rejected are different responses of one row, and their margin after any length penalty
is positive. A row without such a pair is dropped with a reason. Among equal rewards, the first
response counts as both the best and the worst, as with argmax and argmin.

This follows `prepare_data` in RLHFlow/Online-RLHF's dpo_iteration/run_dpo.py, with two differences.
That script's method `max_min_p` picks the two responses by their length-penalised rewards, but uses
the raw rewards to decide which is chosen and to compute the margin. That can undo the penalty, so
this module uses the penalised rewards throughout. The script's method `max_max` breaks ties in
favour of the last response instead of the first.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Literal

from cluster.data.files.groups import Response, ResponseGroup
from cluster.offline.best_of_n import name_group

PairMethod = Literal["max_min", "max_random", "max_uniform", "max_max", "random"]
"""How the two responses of a pair are chosen.

- `max_min`: the best and the worst.
- `max_random`: the best and the first other response. This is the published name, although nothing
  is drawn.
- `max_uniform`: the best and a uniformly drawn other response.
- `max_max`: the best and the second best.
- `random`: the first two, ordered by reward. The pair is random if the responses are independent
  samples.
"""

DropReason = Literal["short", "tied", "same text"]
"""Why a row has no pair: too few responses (`short`), equal rewards (`tied`), or identical
responses with different rewards (`same text`)."""


@dataclass(frozen=True, slots=True)
class PairRule:
    """How to choose a preference pair from the scored responses to one prompt.

    Attributes:
        method: Which two responses to pair.
        length_penalty: Subtracted from a reward per character of the response. The Online-RLHF
            paper uses 0.001.
        seed: Seed for the method `max_uniform`, which draws a response at random. A row's draw
            depends only on the seed and the row's line number.
        min_responses: A prompt with fewer responses gets no pair, and is reported as `short`. A
            pair needs at least 2.
    """

    method: PairMethod = "max_min"
    length_penalty: float = 0.0
    seed: int = 0
    min_responses: int = 2


@dataclass(frozen=True, slots=True)
class Preference:
    """A chosen and a rejected response to one prompt.

    `margin` is the difference of their rewards after any length penalty, and is positive.
    """

    group: ResponseGroup
    chosen: Response
    rejected: Response
    margin: float


def choose_pair(group: ResponseGroup, rule: PairRule) -> Preference | DropReason:
    """Return the preference pair of `group`, or the reason why it has none."""
    if len(group.responses) < max(2, rule.min_responses):
        return "short"
    values = [r.reward - rule.length_penalty * r.n_chars for r in group.responses]
    better, worse = _PICK[rule.method](values, Random(f"{rule.seed} {group.number}"))
    if values[better] < values[worse]:
        better, worse = worse, better
    chosen = group.responses[better]
    rejected = group.responses[worse]
    margin = values[better] - values[worse]
    if margin == 0:
        return "tied"
    if chosen.messages == rejected.messages:
        return "same text"
    return Preference(group, chosen, rejected, margin)


def dpo_row(pair: Preference) -> dict[str, Any]:
    """Format a pair as messages for TRL's DPOTrainer, whose loss ignores the added `margin`."""
    return {
        "prompt": list(pair.group.prompt),
        "chosen": list(pair.chosen.messages),
        "rejected": list(pair.rejected.messages),
        **pair.group.template_columns,
        "margin": pair.margin,
    }


def trace_pair(pair: Preference) -> dict[str, Any]:
    """Return the columns that say where in the input the two responses are."""
    return {
        "chosen_line": pair.group.get_line(pair.chosen),
        "chosen_index": pair.chosen.index,
        "rejected_line": pair.group.get_line(pair.rejected),
        "rejected_index": pair.rejected.index,
        **name_group(pair.chosen),
    }


def _argmax(values: Sequence[float]) -> int:
    return max(range(len(values)), key=values.__getitem__)


def _argmin(values: Sequence[float]) -> int:
    return min(range(len(values)), key=values.__getitem__)


def _max_min(values: Sequence[float], _: Random) -> tuple[int, int]:
    return _argmax(values), _argmin(values)


def _max_random(values: Sequence[float], _: Random) -> tuple[int, int]:
    best = _argmax(values)
    return best, 1 if best == 0 else 0


def _max_uniform(values: Sequence[float], random: Random) -> tuple[int, int]:
    best = _argmax(values)
    return best, random.choice([i for i in range(len(values)) if i != best])


def _max_max(values: Sequence[float], _: Random) -> tuple[int, int]:
    first, second, *_rest = sorted(range(len(values)), key=lambda i: -values[i])
    return first, second


def _random(_: Sequence[float], __: Random) -> tuple[int, int]:
    return 0, 1


_PICK = {
    "max_min": _max_min,
    "max_random": _max_random,
    "max_uniform": _max_uniform,
    "max_max": _max_max,
    "random": _random,
}
