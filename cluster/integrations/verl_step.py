"""The service's turn in a step of verl: it wakes, scores all rollouts, and sleeps again."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from statistics import fmean
from typing import Any, NamedTuple

from cluster.client.driver_variables import adopt_driver_variables
from cluster.data.fields import get_field
from cluster.data.trainer_values import REWARD, add_trainer_values
from cluster.errors import ConfigError, InvalidInput, NotReady, RewardError
from cluster.integrations import verl_launch
from cluster.integrations.media import fetch_plan
from cluster.integrations.service import HookService, hook_service
from cluster.integrations.verl_manager import RewardManager
from cluster.integrations.verl_plus import _Share
from cluster.integrations.verl_settings import SHARE_KEY
from cluster.rewards.effect import REST, TOTAL, TRAINER, EffectRows, list_unrivalled
from cluster.runtime.job_entry import get_own_job
from cluster.types import Phase, Score

CALL_SAMPLES = 128
"""A step is sent in calls of whole groups, so that the model works while the rest is decoded."""
MAX_CALLS = 16
FIGURES = ("influence", "centred_influence", "agreement", "clipped")
MAX_FAILED_WAKES = 6
"""The rollout engine has freed what it will, so a lack of memory does not pass."""


class Rollout(NamedTuple):
    """The last output of an agent loop, in the form that verl gives to a reward manager.

    Attributes:
        group: The id of its prompt.
        reward: verl's own reward.
    """

    batch: Mapping[str, Any]
    non_tensor_batch: Mapping[str, Any]
    group: str
    reward: float


class StepRewards(NamedTuple):
    """Each rollout's reward and new keys of `reward_extra_info`, and the step's metrics."""

    rewards: list[float]
    keys: list[dict[str, Any]]
    metrics: dict[str, float]


class NoReward:
    """verl's manager during generation, if the service is to compute the whole reward."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    async def run_single(self, data: Any) -> dict[str, Any]:
        return {"reward_score": 0.0, "reward_extra_info": {}}


class SharedService:
    """The service in verl's config. Under `run`, that includes the job's other applications."""

    def __init__(self, config: Any) -> None:
        adopt_driver_variables()
        settings = config["reward"].get("reward_kwargs") or {}
        url, app, key = map(settings.get, ("url", "app", "key"))
        job = None if url else get_own_job()
        own = job.find_app(app) if job else None
        self._config = config
        self._ends_with_job = own is not None
        self._apps = [hook_service(url, app, key)]
        if job and own:
            self._apps += [HookService(app=name) for name in job.apps.values() if name != own]

    def sleep(self) -> None:
        for app in self._apps:
            with suppress(InvalidInput):  # It has nothing that sleeps.
                verl_launch.request(app, "sleep")

    def wake(self) -> None:
        try:
            for app in self._apps:
                with suppress(InvalidInput):
                    verl_launch.request(app, "wake", max_failed_wakes=MAX_FAILED_WAKES)
        except NotReady as error:
            if error.kind != "cannot_wake":
                raise
            raise NotReady(
                f"{error.message}. Under verl_turns, the model must fit beside what verl keeps "
                "while its rollout engine sleeps: leave rollout.free_cache_engine on, or turn on "
                "the actor's optimizer_offload or param_offload"
            ) from None

    def release(self) -> None:
        """Wake a service that outlives the job."""
        if not self._ends_with_job:
            verl_launch.wake_at_exit(self._apps[0])

    def check_groups(self) -> None:
        """Raise ConfigError if a reward compares responses, and verl's groups do not suit it."""
        plan = fetch_plan(self._apps[0])
        if not plan or not plan.group_names or plan.total.route:  # A route may avoid the reward.
            return
        settings = ["actor_rollout_ref.rollout.n"]
        trainer = self._config["trainer"]
        if trainer.get("val_before_train") or trainer.get("test_freq", 0) > 0:
            settings.append("actor_rollout_ref.rollout.val_kwargs.n")
        size = plan.total.group_size
        for name in settings:
            n = get_field(self._config, name)
            if n < 2 or size not in (None, n):
                raise ConfigError(
                    f"the reward {min(plan.group_names)!r} compares the responses to a prompt, but "
                    f"{name} is {n}; set it to {size or 'at least 2'}"
                )


class StepScorer:
    """Scores the steps of one run. With `is_whole`, the total replaces verl's reward."""

    def __init__(self, config: Any, tokenizer: Any, is_whole: bool) -> None:
        self._service = SharedService(config)
        self._is_whole = is_whole
        self._manager = (RewardManager if is_whole else _LateShare)(config, tokenizer)

    def take_turn(self, rollouts: Sequence[Rollout], step: int, phase: Phase) -> StepRewards:
        """Wake the service, score a step and put the service to sleep. Raises RewardError."""
        metrics: dict[str, float] = {}
        with _timed("wake", metrics):
            self._service.wake()
        with _timed("score", metrics):
            results = self._score(rollouts, step, phase)
        with _timed("sleep", metrics):
            self._service.sleep()
        outputs = self._manager._build_outputs(results)
        totals = [each["reward_score"] for each in outputs]
        metrics |= _average(totals, results)
        metrics |= self._measure_effects(rollouts, results)
        if not self._is_whole:
            totals = [each.reward + total for each, total in zip(rollouts, totals, strict=True)]
        return StepRewards(totals, [each["reward_extra_info"] for each in outputs], metrics)

    def _measure_effects(
        self, rollouts: Sequence[Rollout], results: Sequence[Score | RewardError]
    ) -> dict[str, float]:
        plan = fetch_plan(self._manager._service)
        rows = EffectRows()
        for rollout, result in zip(rollouts, results, strict=True):
            if not isinstance(result, Score):
                continue
            fields: Mapping[str, Any] = {}
            if plan and plan.total.route:
                fields = self._manager._select_fields(rollout.non_tensor_batch)
            if not self._is_whole:
                fields = add_trainer_values(fields, {REWARD: float(rollout.reward)})
            rows.add(hash(rollout.group), result, fields, plan)
        metrics: dict[str, float] = {}
        effects = rows.measure()
        unrivalled = list_unrivalled(effects)
        for name, figures in effects.items():
            if name in unrivalled and "influence" in figures:  # Users' dashboards read these keys.
                figures = {**figures, "influence": math.nan, "centred_influence": math.nan}
            if name not in (TRAINER, REST):  # Some loggers reject `@`, and the others imply these.
                prefix = SHARE_KEY if name == TOTAL else f"{SHARE_KEY}/{name}"
                metrics |= {f"{prefix}/{key}": figures[key] for key in FIGURES if key in figures}
        return metrics

    def _score(
        self, rollouts: Sequence[Rollout], step: int, phase: Phase
    ) -> list[Score | RewardError]:
        pool = ThreadPoolExecutor(MAX_CALLS, "reward-turn")
        calls = []
        results: dict[int, Score | RewardError] = {}
        try:
            for indices in split_into_calls([each.group for each in rollouts]):
                part = [rollouts[i] for i in indices]
                groups = [each.group for each in part]
                own = None if self._is_whole else [each.reward for each in part]
                call = self._manager._prepare_call(
                    part, step=step, phase=phase, groups=groups, trainer_rewards=own
                )
                calls.append((indices, pool.submit(call)))
            for indices, future in calls:
                for i, result in zip(indices, future.result(), strict=True):
                    results[i] = result if isinstance(result, Score) else result.at(i)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        return [results[i] for i in range(len(rollouts))]


class _LateShare(_Share):
    def _check_settings(self, config: Any) -> None:
        """Do nothing. `verl_turns` has its own checks, and verl's filter never sees this share."""


def split_into_calls(groups: Sequence[str]) -> Iterator[list[int]]:
    """Yield the indices of each call's samples, given each sample's group."""
    members = defaultdict(list)
    for i, group in enumerate(groups):
        members[group].append(i)
    call: list[int] = []
    for indices in members.values():
        call += indices
        if len(call) >= CALL_SAMPLES:
            yield call
            call = []
    if call:
        yield call


@contextmanager
def _timed(name: str, metrics: dict[str, float]) -> Iterator[None]:
    started = time.monotonic()
    yield
    metrics[f"timing_s/reward_{name}"] = time.monotonic() - started


def _average(totals: list[float], results: Sequence[Score | RewardError]) -> dict[str, float]:
    """Return the mean total, and each component's mean value and share of failures."""
    columns = defaultdict(list, {"mean": totals})
    for result in results:
        columns["failed"].append(float(isinstance(result, RewardError)))
        for name, component in result.components.items():
            columns[f"{name}/failed"].append(float(bool(component.code)))
            if component.value is not None:
                columns[f"{name}/mean"].append(component.value)
    return {f"{SHARE_KEY}/{name}": fmean(values) for name, values in columns.items() if values}
