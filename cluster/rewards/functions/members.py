"""Passes the members of a group or a batch to a bound function, as one `Response`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from cluster.data.response import Response
from cluster.errors import RewardError
from cluster.rewards.functions.outcomes import Outcome

GROUP_FIELD = "@group"
"""The field of a `Response` that stands for a group or a batch. It has the members."""
Batch = Response | list[Response]


def join_members(members: Sequence[Response]) -> Response:
    """Return the response that stands for `members`."""
    return Response([], "", {GROUP_FIELD: members})


def score_batch(score_members: Callable[[Response], Any], batch: Batch) -> float:
    """Return the outcome of a list, or the reward of a single response. Raises its error."""
    outcome = score_members(_wrap(batch))
    return _unwrap(outcome, batch)


async def score_batch_async(
    score_members: Callable[[Response], Awaitable[Any]], batch: Batch
) -> float:
    """Do the same for an async function."""
    outcome = await score_members(_wrap(batch))
    return _unwrap(outcome, batch)


def _wrap(batch: Batch) -> Response:
    return join_members(batch if isinstance(batch, list) else [batch])


def _unwrap(outcome: Outcome, batch: Batch) -> float:
    if isinstance(batch, list):
        return outcome
    [result] = outcome.members
    if isinstance(result, RewardError):
        raise result
    return result
