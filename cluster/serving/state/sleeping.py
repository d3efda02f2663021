"""Sleep mode: replicas and functions release their GPU memory to a trainer, and reclaim it.

The sleep state is stored in the GCS, because Serve can restart or scale any process that might hold
it. Replicas and batchers read the state when notified, and also poll it every second or two, so a
process that starts later or misses the notification still follows it.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from cluster.calls.deadline import sleep_before_retry
from cluster.errors import DeadlineExceeded, InvalidInput, NotReady
from cluster.runtime.names import BATCHER, REPLICA, REWARDS
from cluster.runtime.ray_patches import get_unchecked_handle
from cluster.serving.protocol import ServedModel
from cluster.serving.state.app_record import AppRecord, find_app_created_at_ms
from cluster.serving.state.function_sleep import FunctionSleepRecord
from cluster.serving.state.probes import ModelProbe, call_all_replicas
from cluster.serving.state.scale_to_zero import (
    StandbyRecord,
    count_replicas,
    fetch_replica_overview,
)

ASLEEP_MESSAGE = (
    "the application is asleep; wake it with `reward-cluster wake`, `wake()` or POST /wake_up"
)
LEVELS = (1, 2)
SYNC_TIMEOUT_S = 10.0
"""Seconds to wait for a replica to confirm a sleep, wake or weight update before asking again."""
POLL_INTERVAL_S = 0.2


@dataclass(frozen=True, slots=True)
class Sleep:
    """The requested sleep state.

    Attributes:
        level: 0 is awake, 1 keeps the weights in host memory, and 2 discards them.
        served: The model that was served before sleeping, for clients that connect during sleep.
    """

    level: int = 0
    served: ServedModel | None = None


class ReplicaSyncState(NamedTuple):
    """A replica's state after it has tried to apply the requested sleep level and weights.

    Attributes:
        level: 0 if the replica is awake, 1 if its weights are in host memory, and 2 if they are
            discarded.
        problem: Why the replica cannot score or wake up, or "" if nothing is wrong.
        part: The id of the last `update_weights` call that the replica has applied, or "".
    """

    level: int
    problem: str = ""
    part: str = ""


class SleepRecord:
    """The stored sleep state of an application. All methods block on the GCS."""

    def __init__(self, app: str) -> None:
        self._record = AppRecord(app, "sleep", Sleep)

    def read(self) -> Sleep:
        """Return the requested sleep state. A newly deployed application is awake."""
        return self._record.get() or Sleep()

    def write(self, sleep: Sleep) -> None:
        """Store the state, or raise NotReady if the application does not exist."""
        self._record.put(sleep)


async def fall_asleep(app: str, level: int = 1, deadline: float | None = None) -> None:
    """Put `app` to sleep, and wait until every replica has drained and freed its GPU memory.

    Args:
        app: Name of the Serve application.
        level: 1 moves the weights to host memory; 2 discards them.
        deadline: A `time.monotonic` timestamp, or None to wait indefinitely.

    Raises:
        InvalidInput: The level is invalid, or the application has neither a model nor a function
            with `gpus`.
        NotReady: The application does not exist, another call woke it, or a replica has failed.
        DeadlineExceeded: Some replicas were not asleep by the deadline.
    """
    if level not in LEVELS:
        raise InvalidInput(f"the sleep level must be 1 or 2, not {str(level)[:20]!a}")

    async def apply_to_model() -> None:
        record = SleepRecord(app)
        before = await asyncio.to_thread(record.read)
        served = before.served if before.level else await _fetch_served_model(app)
        await _apply(app, record, Sleep(int(level), served), deadline)

    await _apply_to_all(app, int(level), apply_to_model, deadline)


async def wake_up(app: str, deadline: float | None = None) -> None:
    """Wake `app`, and wait until every replica can score.

    Raises:
        NotReady: A replica cannot wake, for example because GPU memory is short. It keeps retrying
            in the background.
        DeadlineExceeded: Some replicas were not awake by the deadline.
    """
    await _apply_to_all(app, 0, lambda: _apply(app, SleepRecord(app), Sleep(), deadline), deadline)


async def is_asleep(app: str) -> bool:
    """Return whether `app` is asleep or going to sleep."""
    if await asyncio.to_thread(FunctionSleepRecord(app).read):
        return True
    return (await asyncio.to_thread(SleepRecord(app).read)).level > 0


async def _apply_to_all(
    app: str, level: int, apply_to_model: Callable[[], Awaitable[None]], deadline: float | None
) -> None:
    """Bring the model and the functions with `gpus` to a level, whichever of them exist."""
    record = FunctionSleepRecord(app)
    if await asyncio.to_thread(record.read) is None:
        await apply_to_model()
        return
    await asyncio.to_thread(record.write, level)
    rewards = get_unchecked_handle(REWARDS, app)
    functions = asyncio.create_task(_confirm_functions(rewards, record, level, deadline))
    try:
        if await asyncio.to_thread(_has_model, app):
            await apply_to_model()
        await functions
    finally:
        functions.cancel()


def _has_model(app: str) -> bool:
    try:
        return find_app_created_at_ms(app) is not None
    except InvalidInput:
        return False


async def _confirm_functions(
    rewards: Any, record: FunctionSleepRecord, level: int, deadline: float | None
) -> None:
    for attempt in itertools.count():
        timeout_s = _compute_poll_timeout_s(deadline)
        responses = await call_all_replicas(rewards, "follow", timeout_s=timeout_s)
        if responses and _are_all_at_level(responses, level):
            return
        requested = await asyncio.to_thread(record.read)
        if requested is None:  # An update has removed the functions.
            return
        await _wait_to_ask_again(level, requested, responses, attempt, deadline)


async def _apply(app: str, record: SleepRecord, sleep: Sleep, deadline: float | None) -> None:
    """Apply a sleep state. Batchers pause before replicas sleep and resume after they wake."""
    await asyncio.to_thread(record.write, sleep)
    batchers = get_unchecked_handle(BATCHER, app)
    replicas = get_unchecked_handle(REPLICA, app)
    for attempt in itertools.count():
        if sleep.level:
            await call_all_replicas(batchers, "follow")
        responses = await call_all_replicas(
            replicas, "follow", timeout_s=_compute_poll_timeout_s(deadline)
        )
        if not sleep.level:
            await call_all_replicas(batchers, "follow")
        if _are_all_at_level(responses, sleep.level):
            n_needed = await _count_shared_replicas(replicas, deadline) if sleep.level else 0
            if len(responses) >= n_needed:
                return
        elif not any(responses) and await asyncio.to_thread(_has_scaled_to_zero, app):
            return
        requested = await asyncio.to_thread(record.read)
        await _wait_to_ask_again(sleep.level, requested.level, responses, attempt, deadline)


async def _wait_to_ask_again(
    level: int,
    requested: int,
    responses: Sequence[ReplicaSyncState | None],
    attempt: int,
    deadline: float | None,
) -> None:
    """Pause after `responses` that are not all at `level`, or raise if waiting is of no use."""
    action = "go to sleep" if level else "wake up"
    if requested != level:
        raise NotReady(
            "a concurrent sleep or wake call changed the application's sleep level before this "
            "call finished; repeat this call if it should take precedence"
        )
    if attempt and (problems := [r.problem for r in responses if r and r.problem]):
        raise NotReady(
            f"a replica cannot {action} yet, and will keep retrying: {problems[0]}",
            kind=None if level else "cannot_wake",
        )
    if not await sleep_before_retry(POLL_INTERVAL_S, deadline):
        raise DeadlineExceeded(
            f"some replicas did not {action} before the deadline; they continue in the "
            "background, so repeat the call to wait for them"
        )


def _are_all_at_level(responses: Sequence[ReplicaSyncState | None], level: int) -> bool:
    return all(each is not None and each.level == level for each in responses)


async def _count_shared_replicas(replicas: Any, deadline: float | None) -> int:
    """Return the number of replicas that must confirm a sleep on shared GPUs, or 0.

    Serve routes no call to a replica that is loading a model, although it takes a trainer's memory.
    """
    timeout_s = _compute_poll_timeout_s(deadline)
    counts = await call_all_replicas(replicas, "count_shared_replicas", timeout_s=timeout_s)
    return max(filter(None, counts), default=0)


def _has_scaled_to_zero(app: str) -> bool:
    """Return whether no replica exists, by design. One that starts later reads the sleep state."""
    with contextlib.suppress(NotReady):
        if StandbyRecord(app).read().enabled:
            overview = fetch_replica_overview(app)
            return overview is not None and not count_replicas(overview)
    return False


def _compute_poll_timeout_s(deadline: float | None) -> float:
    return (
        SYNC_TIMEOUT_S
        if deadline is None
        else max(0.1, min(SYNC_TIMEOUT_S, deadline - time.monotonic()))
    )


async def _fetch_served_model(app: str) -> ServedModel | None:
    with contextlib.suppress(NotReady):
        return await ModelProbe(get_unchecked_handle(REPLICA, app)).fetch_served()
    return None
