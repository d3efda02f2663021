"""Group rewards: components whose value depends on the other responses to the same prompt."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from statistics import fmean

from cluster.config.rules import ResponsePart
from cluster.data.response import Response
from cluster.errors import IncompleteInput, RewardError, ScoringFailed, restate
from cluster.rewards.rules import choose_measured_part, select_part

_REMEDY = (
    "send all responses to a prompt in one `score` call, with `groups` (over HTTP, a `group` in "
    "each item; in TRL and ms-swift, the hook's `group_size`; in slime, --group-rm). A trainer "
    "that sends single samples, such as OpenRLHF, or verl without verl_turns, cannot use this "
    "reward; compare with a baseline instead (judge.against)"
)


def form_groups(
    responses: Sequence[Response | RewardError], ids: Sequence[Hashable | None]
) -> tuple[list[list[int]], dict[int, RewardError]]:
    """Return the positions of the members of each group that can be scored, and all other errors.

    A member that failed through its own fault is left out. Any other failure fails its group.
    """
    members: dict[Hashable, list[int]] = {}
    for i, group in enumerate(ids):
        members.setdefault(group, []).append(i)
    errors = {i: error for i, error in enumerate(responses) if isinstance(error, RewardError)}
    groups = []
    for group, positions in members.items():
        valid = [i for i in positions if i not in errors]
        lost = next(
            (errors[i] for i in positions if i in errors and not errors[i].sample_fault), None
        )
        if group is None or len(positions) == 1:
            cause = "has no group id" if group is None else "is alone in its group"
            message = f"this reward compares the responses of a group, but this one {cause}; "
            errors |= dict.fromkeys(valid, IncompleteInput(message + _REMEDY))
        elif lost or len(valid) < 2:
            error = make_incomplete_error(lost) if lost else make_lone_member_error()
            errors |= dict.fromkeys(valid, error)
        else:
            groups.append(valid)
    return groups, errors


def make_incomplete_error(cause: RewardError) -> RewardError:
    """Return the error for the other members of a group that has lost one to `cause`."""
    message = f"the group is incomplete, because another of its responses failed: {cause.message}"
    return restate(cause, message).blame_sample(False)


def make_lone_member_error() -> RewardError:
    """Return the error for a response that has nothing left to be compared with."""
    return ScoringFailed(
        "every other response of the group failed, so this one cannot be compared; see their "
        "errors",
        kind="lone_member",
    ).blame_sample()


def compare_lengths(group: Sequence[Response], part: ResponsePart) -> list[float]:
    """Return each member's shortness from 0 (the longest) to 1 (the shortest), minus the mean."""
    measured = choose_measured_part(group, part)
    lengths = [len(select_part(member, measured).strip()) for member in group]
    span = max(lengths) - min(lengths)
    mean = fmean(lengths)
    return [(mean - length) / span if span else 0.0 for length in lengths]
