"""Asks the `Rewards` deployment which of a trainer's values its functions need."""

from __future__ import annotations

from cluster.errors import DeadlineExceeded, NotReady, RewardError
from cluster.rewards.plan import RewardPlan
from cluster.serving.batching.app_handle import AppHandle
from cluster.serving.batching.batcher_client import await_response
from cluster.serving.deadline import await_by_deadline
from cluster.serving.names import REWARDS


async def fetch_function_inputs(
    app: str, plan: RewardPlan | None, deadline: float | None
) -> dict[str, list[str]]:
    """Return the names of the values that each function needs, by its component's `source`.

    Raises:
        NotReady: The deployment did not respond.
    """
    if plan is None or not plan.takes_trainer_values:
        return {}
    try:
        async with AppHandle(app, REWARDS).open_call() as rewards:
            response = await_response(rewards.function_inputs.remote())
            inputs: dict[str, list[str]] = await await_by_deadline(response, deadline)
    except Exception as error:
        is_known = isinstance(error, RewardError) and not isinstance(error, DeadlineExceeded)
        cause = error if is_known else type(error).__name__
        raise NotReady(f"the reward functions are not ready ({cause}); try again") from None
    return inputs
