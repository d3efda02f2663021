"""Scores the responses of a call with a reward function, singly or by group."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import Any

from cluster.data.response import Response
from cluster.data.trainer_values import (
    PARSED_TEXT,
    TRAINER_FIELD,
    add_trainer_values,
    get_pair_values,
    split_trainer_values,
)
from cluster.errors import NotApplicable, RewardError, error_of
from cluster.rewards.functions.binding import GROUP_FIELD
from cluster.rewards.functions.outcomes import Outcome
from cluster.rewards.groups import form_groups
from cluster.rewards.worker_process import Result
from cluster.rewards.workers import WorkerPool


def prepare_response(response: Any, conversation: Any, inputs: Sequence[str]) -> Any:
    """Return a response or its error for a component that needs the trainer's values `inputs`.

    A component that needs none gets only the caller's own fields.
    """
    if not isinstance(response, Response) or not (inputs or TRAINER_FIELD in response.fields):
        return response
    if not inputs:
        return replace(response, fields=split_trainer_values(response.fields)[0])
    values = get_pair_values(conversation) | {PARSED_TEXT: response.text}
    fields = add_trainer_values(response.fields, values)
    return replace(response, fields=fields)


def to_result(result: Result) -> Result:
    """Return a worker's result, with an error in place of a function's None."""
    if isinstance(result, Outcome) and not result.applies:
        return NotApplicable("the function returned None, so it does not apply to this sample")
    return result


async def score_groups(
    pool: WorkerPool,
    responses: Sequence[Response | RewardError],
    ids: Sequence[Hashable | None],
    deadline: float | None,
) -> list[Result]:
    """Call the pool's function once for each group, and return the result of each response."""
    groups, errors = form_groups(responses, ids)
    results: dict[int, Result] = dict(errors)
    members = [[responses[i] for i in group] for group in groups]
    batches = [Response([], "", {GROUP_FIELD: each}) for each in members]
    outcomes = await pool.results(batches, deadline) if batches else []
    for group, outcome in zip(groups, outcomes, strict=True):
        if isinstance(outcome, RewardError):  # Nothing shows which member caused it.
            results |= dict.fromkeys(group, error_of(outcome.code, outcome.message, False))
        else:
            assert isinstance(outcome, Outcome)
            results |= zip(group, outcome.members, strict=True)
    return [results[i] for i in range(len(responses))]
