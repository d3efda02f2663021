"""The `Rewards` deployment, which runs rules, functions and judges."""

from __future__ import annotations

import asyncio
import gc
import os
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from dataclasses import asdict
from functools import partial
from typing import Any

from ray import serve

from cluster.calls.parts import LINGER_S, iter_parts
from cluster.calls.progress import Stages
from cluster.calls.retry import (
    is_being_cancelled,
)
from cluster.calls.reward_state import RewardState, describe_outage
from cluster.config import ClusterConfig
from cluster.config.judges import OWN_APP, JudgeConfig
from cluster.data.converter import BUILT_IN
from cluster.encoding.policy import load_converter
from cluster.encoding.tokenizer import import_transformers_without_torch
from cluster.engine.device.free_host_memory import read_free_host_bytes
from cluster.errors import Cancelled, NotApplicable, RevisionChanged, RewardError
from cluster.rewards.components import Components
from cluster.rewards.function_calls import Pool
from cluster.rewards.functions.sources import list_edited
from cluster.rewards.judges.client import RecordUsage
from cluster.rewards.plan import (
    RewardPlan,
    list_judge_credentials,
)
from cluster.rewards.workers.machine import Machine
from cluster.runtime.ray_patches import use_single_event_loop
from cluster.runtime.ray_variables import drop_ray_defaults
from cluster.serving.batching.job_calls import JobCalls
from cluster.serving.polled_parts import PolledParts
from cluster.serving.rewards.gpus import select_devices
from cluster.serving.rewards.hosted_judge import HostedBackend
from cluster.serving.rewards.sleep_follower import SleepFollower
from cluster.serving.scoring.batcher_client import BatcherClient
from cluster.serving.scoring.components.app_scorers import AppScorers
from cluster.serving.scoring.components.component_call import ComponentCall, RetryBudget
from cluster.serving.scoring.components.rewards_client import PLAN_CHANGED_MESSAGE
from cluster.serving.scoring.components.rewards_request import RewardsRequest
from cluster.serving.stamp import from_bytes, to_bytes
from cluster.serving.state.code_record import CodeRecord
from cluster.serving.state.function_sleep import FunctionSleepRecord
from cluster.serving.state.job_workplace import enter_workplace
from cluster.serving.state.release import record_release
from cluster.serving.state.sleeping import ASLEEP_MESSAGE, ReplicaSyncState
from cluster.serving.telemetry.metrics import ComponentMetrics
from cluster.serving.telemetry.ray_metrics import RaySink
from cluster.types import Component

HIDDEN_PREFIX = "REWARD_CLUSTER_CREDENTIAL_"
"""The prefix of the variables that `reward-cluster serve` puts in the place of credentials."""
_Row = tuple[int, Mapping[str, Component]]


@use_single_event_loop
class Rewards(PolledParts):
    """The stateless Serve deployment that runs rules, reward functions and LLM judges."""

    def __init__(self, config: ClusterConfig) -> None:
        """Set up the configured rewards. Raises ConfigError if one cannot run on this node."""
        record_release()
        drop_ray_defaults()
        enter_workplace(is_exact=True)
        plan = RewardPlan.from_config(config)
        assert plan is not None, "the Rewards deployment requires a `rewards` config"
        self._plan = plan
        self._policy = config.engine.policy
        self._scheduler = config.scheduler
        self._sink = RaySink()
        self._metrics = ComponentMetrics(self._sink)
        self._jobs = JobCalls()
        self._budgets: dict[str, RetryBudget] = defaultdict(RetryBudget)
        self._scorers = AppScorers(BatcherClient)
        self._code_key = ""
        self._load_error = ""
        self._is_checked = False
        self._devices = select_devices(config)
        self._sleep = self._create_follower() if self._devices else None
        if not any(HIDDEN_PREFIX in text for text in list_judge_credentials(plan)):
            self._start()

    async def reconfigure(self, credentials: Mapping[str, str]) -> None:
        """Receive the judges' hidden credentials by variable name, and check the judges.

        Serve calls this at startup, and for each `serve` command, which redeploys the functions.
        """
        os.environ.update(credentials)
        self._start()
        await asyncio.to_thread(self._redeploy_functions)
        if self._sleep:
            await self._sleep.follow()
        else:  # An earlier config may have had a function with `gpus`.
            record = FunctionSleepRecord(serve.get_replica_context().app_name)
            await asyncio.to_thread(record.delete)
        if not self._is_checked:  # A hosted judge may be asleep by the next time.
            await self._components.check()
            self._is_checked = True

    def _create_follower(self) -> SleepFollower:
        app = serve.get_replica_context().app_name
        return SleepFollower(app, self._set_sleep_level, self._plan.has_model)

    async def _set_sleep_level(self, level: int) -> None:
        await self._components.set_sleep_level(level)

    def _start(self) -> None:
        if not hasattr(self, "_components"):
            converter = load_converter(self._policy) if self._policy else BUILT_IN
            count = self._metrics.record_judge_tokens
            record = self._open_record()
            stored = record.get() if record else None
            code, _ = stored or (None, "")
            machine = Machine(read_free_bytes=read_free_host_bytes)
            self._components = Components(
                self._plan,
                count,
                converter,
                self._host,
                code,
                machine,
                self._scheduler,
                self._devices,
            )
            if record:
                self._agree_on_code(record, self._components.functions)
            gc.freeze()  # otherwise large calls make the collector rescan all imported modules

    def _open_record(self) -> CodeRecord | None:
        if not self._plan.takes_trainer_values:
            return None
        return CodeRecord(serve.get_replica_context().app_name, self._plan.id)

    def _redeploy_functions(self) -> None:
        """Load the functions of a new deployment, or keep the running ones if that fails."""
        record = self._open_record()
        if record is None or record.key == self._code_key:
            return
        code, error = record.get() or (None, "")
        pools = self._components.functions
        if not error:
            try:
                pools = self._components.load_functions(code)
            except RewardError as failure:
                error = failure.message
        self._agree_on_code(record, pools, error)

    def _agree_on_code(
        self, record: CodeRecord, pools: Mapping[str, Pool], error: str = ""
    ) -> None:
        """Use `pools`, unless another replica has already stored other code."""
        own = {name: pool.sources for name, pool in pools.items()}
        code, self._load_error = record.setdefault((own, error))
        components = self._components
        components.use_functions(pools if code == own else components.load_functions(code))
        self._code_key = record.key

    def _host(self, config: JudgeConfig, count: RecordUsage) -> HostedBackend:
        import_transformers_without_torch()
        own = serve.get_replica_context().app_name
        app = own if config.app == OWN_APP else str(config.app)
        return HostedBackend(config, app, self._scorers, count)

    async def stream(self, message: bytes) -> AsyncIterator[bytes]:
        """Run the rules, functions and judges of a serialized `RewardsRequest` on each sample.

        Yields:
            Serialized lists of the samples that have finished: each one's position, and a dict that
            maps reward names to values or errors.

        Raises:
            RevisionChanged: This replica has a different reward config, as happens during a rolling
                update.
            Cancelled: The caller's Ray job has finished.
        """
        run = partial(self._run, from_bytes(message))
        async with aclosing(iter_parts(run, LINGER_S)) as parts:
            async for part in parts:
                yield to_bytes(part)

    async def _run(self, request: RewardsRequest, emit: Callable[[_Row], None]) -> None:
        def count_and_emit(i: int, row: Mapping[str, Component]) -> None:
            for name, component in row.items():
                if component.code:
                    codes[name, component.code] += 1
            emit((i, row))

        codes: Counter[tuple[str, str]] = Counter()
        if request.plan_id != self._plan.id:
            raise RevisionChanged(PLAN_CHANGED_MESSAGE)
        options = request.read_options()
        shared = self._plan, self._components, self._budgets
        components = ComponentCall(*shared, request.questions, options, count_and_emit)
        task = asyncio.create_task(components.run())
        call: Any = _CancellableCall(task)
        try:
            with self._jobs.track(options.job, call):
                await task
        except asyncio.CancelledError:
            if is_being_cancelled():
                raise
            raise Cancelled(
                "the call was cancelled because the caller's Ray job has finished"
            ) from None
        finally:
            for (name, code), n in codes.items():
                if code != NotApplicable.code:
                    self._metrics.record_error(name, code, n)

    async def progress(self) -> Stages:
        """Return when each reward last gave a result, and whether calls are waiting for it."""
        stages = {}
        outages = self._list_outages()
        for name, (idle_s, is_busy) in self._components.measure_progress().items():
            cause = f"samples are waiting for the reward {name!r}" if is_busy else ""
            if is_busy and name in self._devices and self._sleep and self._sleep.level:
                cause = f"{cause}: {ASLEEP_MESSAGE}"
            failure = outages.get(name)
            stages[name] = idle_s, describe_outage(name, failure) if failure else cause
        return stages

    async def reward_state(self) -> dict[str, Any]:
        """Return this replica's `RewardState` as a dict."""
        pools = self._components.functions
        files = {path: source for pool in pools.values() for path, source in pool.sources.items()}
        state = RewardState(
            {name: pool.digest for name, pool in pools.items()},
            await asyncio.to_thread(list_edited, files),
            self._load_error,
            self._list_outages(),
            bottlenecks=self._components.list_bottlenecks(),
            sleep_level=self._sleep.level if self._sleep else 0,
        )
        return asdict(state)

    def _list_outages(self) -> dict[str, str]:
        retried = {
            name: one.last_failure for name, one in self._budgets.items() if one.last_failure
        }
        return self._components.list_judge_failures() | retried

    async def function_inputs(self) -> dict[str, list[str]]:
        """Return which of a trainer's values each function needs, by its component's `source`."""
        return self._components.list_function_inputs()

    async def follow(self) -> ReplicaSyncState | None:
        """Apply the requested sleep level to the functions with `gpus`, if there are any."""
        return await self._sleep.follow() if self._sleep else None

    async def plan_id(self) -> str:
        """Return the id of this replica's reward config, for status and readiness checks."""
        return self._plan.id

    async def check_health(self) -> None:
        """Export the metric gauges again, because Ray drops those that are not set regularly.

        Serve calls this health check every few seconds, so it also polls the sleep level.
        """
        self._sink.repeat_gauges()
        if self._sleep:
            self._sleep.poll()


class _CancellableCall:
    """Wraps the asyncio task of a request, to cancel it when the caller's Ray job finishes."""

    def __init__(self, task: asyncio.Task[None]) -> None:
        self._task = task

    def fail_remaining(self, error: RewardError) -> None:
        self._task.cancel(error.message)
