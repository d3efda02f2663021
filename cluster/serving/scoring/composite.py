"""Composite scoring: computes the weighted total of several rewards for each sample of a call.

The reward plan (`RewardPlan`) lists the deployed rewards (models, rules, functions and judges) and
their weights. A call uses one plan and one revision of each model. If a sample's total does not
include the reward model, the sample is not tokenized, and the model's limits do not apply to it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, closing, nullcontext
from dataclasses import replace
from functools import lru_cache

from cluster.data.calls_in_flight import track_call
from cluster.data.failures import CircuitBreaker
from cluster.data.transforms import add_transformed_rewards, parse_transforms
from cluster.errors import DeadlineExceeded, InvalidInput, RevisionChanged, RewardError
from cluster.rewards.effect import TOTAL
from cluster.rewards.plan import NO_MODEL_MESSAGE, RewardPlan, check_reward_selection
from cluster.serving.batching.batcher_client import BatcherClient
from cluster.serving.batching.waits import MODEL, waits
from cluster.serving.calls import CallOptions, EmitPart, ScoreResult
from cluster.serving.parts import iter_parts, open_task_group
from cluster.serving.runs.reporter import RewardStatsReporter
from cluster.serving.scoring.call import ScoringCall
from cluster.serving.scoring.call_groups import GroupArrivals
from cluster.serving.scoring.component_fetcher import ComponentFetcher
from cluster.serving.scoring.composite_call import CompositeCall
from cluster.serving.scoring.reading import SampleReader
from cluster.serving.scoring.rescoring import RescoreBackoff
from cluster.serving.scoring.rewards_client import PLAN_CHANGED_MESSAGE
from cluster.serving.scoring.scored_rewards import (
    ScoredRewards,
    list_component_outcomes,
    list_model_outcomes,
)
from cluster.serving.scoring.scoring import (
    WEIGHTS_CHANGED_MESSAGE,
    ConversationScorer,
)
from cluster.serving.scoring.served_encoder import ServedEncoder
from cluster.types import Score

PLAN_TTL_S = 1.0
"""Seconds for which the composite reward config (`RewardPlan`) is cached. The batcher's responses
normally announce a config change. The cache must also expire, because a call that uses only rules,
functions or judges never reaches the batcher."""
MAX_BREAKERS = 1024
"""The maximum number of circuit breakers to keep in memory. Each combination of reward config,
training job and reward component has one. A breaker disables the component's fallback reward while
too many samples fail."""
CODE_CHANGED_MESSAGE = "a reward function was redeployed during the call; retry the call"
_STALE_PLAN_CODES = ("revision_changed", "unknown_adapter", "config_error")
"""Error codes that may mean that the cached composite reward config (`RewardPlan`) is outdated."""


class CompositeScorer:
    """Scores conversations with an application's composite reward, or else with its model alone.

    Calls may run concurrently. The reward plan, which lists the composite reward's components and
    weights, is fetched before the first call. Every response of the batcher carries the current
    plan's id, so a service without composite rewards is never polled for changes. A call during
    which the plan changes is scored again under the new plan.

    Args:
        batcher: The client of the application's batcher.
        fetcher: Fetches the components that the base model does not compute.
        max_tokens: The token limit of one call, see `ConversationScorer`.
    """

    def __init__(
        self, batcher: BatcherClient, fetcher: ComponentFetcher, max_tokens: int | None = None
    ) -> None:
        self._model = ConversationScorer(batcher, max_tokens)
        self._batcher = batcher
        self._fetcher = fetcher
        self._plan: RewardPlan | None = None
        self._plan_expires = 0.0
        self._stats_reporter = RewardStatsReporter(
            batcher.send_stats,
            batcher.claim_samples,
            lambda: self._plan,
            lambda: self.encoder.answer_only,
        )
        self._get_breaker = lru_cache(MAX_BREAKERS)(_make_breaker)
        self._get_scored = lru_cache(MAX_BREAKERS)(self._make_scored)

    @property
    def encoder(self) -> ServedEncoder:
        """The tokenizer and chat template of the served model."""
        return self._model.encoder

    @property
    def plan(self) -> RewardPlan | None:
        """The reward plan, if there is one. A call returns only while its plan is current."""
        return self._plan

    @property
    def plan_id(self) -> str:
        """The id of the reward plan, or "". A call returns only while its plan is current."""
        return _get_plan_id(self._plan)

    async def score(self, samples: ScoringCall) -> list[ScoreResult]:
        """Return a score or an error for each sample of a call.

        All scores come from one composite reward config and one revision of each model.

        Raises:
            InvalidInput: The call requests a reward that the service does not have.
        """
        options = samples.options
        with self._stats_reporter.track(options) as record:
            results = await self._score_with_one_plan(samples)
            if _counts_in_statistics(options):
                record(options, samples.items, results)
        steps = parse_transforms(options.transforms)
        return add_transformed_rewards(samples.items, results, steps, options.groups)

    async def score_each(self, samples: ScoringCall, emit: EmitPart) -> None:
        """Score a stream or merged calls, and emit the results of each call when it has all.

        A sample of a stream is a call. Each call uses one revision of each model.
        """
        options = replace(samples.options, groups=samples.options.request_groups)
        items = samples.items
        plan = await self._get_plan(options)
        call = self._start_call(plan, options)

        async def collect(on_ready: Callable[[tuple[int, ScoreResult]], None]) -> None:
            async def wait_for_components(i: int, result: ScoreResult) -> None:
                assert call is not None
                await call.collect(i, result)
                on_ready((i, result))

            feed = samples.feed()
            model_options = _make_model_options(plan, options)
            async with open_task_group() as waiting:

                def on_model_result(i: int, result: ScoreResult) -> None:
                    if call:
                        waiting.create_task(wait_for_components(i, result))
                    else:
                        on_ready((i, result))

                if plan and call:
                    feed = call.start_fetching(feed, plan.non_base_names)
                await self._model.run(len(items), feed, model_options, on_model_result, stream=True)

        async def rescore(indices: list[int]) -> None:
            alone = ScoringCall.of([items[i] for i in indices], options.select(indices))
            results = zip(indices, await self.score(alone), strict=True)
            emit({i: r.at(i) if isinstance(r, RewardError) else r for i, r in results})

        unfinished = GroupArrivals(options.calls)
        n_pending = len(items)
        with (
            track_call() as end_call,
            self._stats_reporter.track(options) as record,
            closing(call) if call else nullcontext(),
        ):
            async with open_task_group() as rescoring, aclosing(iter_parts(collect)) as parts:
                async for part in parts:
                    finished = unfinished.add(dict(part))
                    indices = [i for each in finished for i in each]
                    results = [result for each in finished for result in each.values()]
                    n_pending -= len(part)
                    if not n_pending:
                        end_call()
                    scored = await self._update_scored(plan, call, indices, results, options)
                    if plan and call:
                        results = self._compute_totals(plan, call, indices, options, scored)
                    results = scored.mark(results, _name_model_reward(plan, options))
                    has_changed = await self._has_plan_changed(plan, results, options)
                    final = dict(zip(indices, results, strict=True))
                    for each in finished:
                        has_arrived = all(items[i] for i in each)
                        if has_arrived and (has_changed or _is_mixed(call, each)):
                            rescoring.create_task(rescore(list(each)))
                            for i in each:
                                del final[i]
                    if final and _counts_in_statistics(options):
                        kept = list(final)
                        record(options.select(kept), [items[i] for i in kept], [*final.values()])
                    emit(final)

    async def _score_with_one_plan(self, samples: ScoringCall) -> list[ScoreResult]:
        options = samples.options
        plan = await self._get_plan(options)
        backoff = RescoreBackoff(options.deadline)
        while True:
            results = await self._score_with_plan(plan, samples)
            if not await self._has_plan_changed(plan, results, options):
                return results
            error = RevisionChanged(PLAN_CHANGED_MESSAGE)
            if not await backoff.wait(error):
                return [
                    r if isinstance(r, RewardError) else error.at(i) for i, r in enumerate(results)
                ]
            plan = self._plan

    async def _score_with_plan(
        self, plan: RewardPlan | None, samples: ScoringCall
    ) -> list[ScoreResult]:
        n = len(samples.items)
        options = samples.options
        call = self._start_call(plan, options)
        model_options = _make_model_options(plan, options)
        if plan is None or call is None:
            with track_call():
                results = await self._model.score(n, samples.feed(), model_options)
            scored = await self._update_scored(plan, call, range(n), results, options)
            return scored.mark(results, _name_model_reward(plan, options))
        names = plan.non_base_names
        backoff = RescoreBackoff(options.deadline)
        with closing(call), track_call() as end_call:
            while True:
                results = await self._model.score(
                    n, call.start_fetching(samples.feed(), names), model_options
                )
                for i, result in enumerate(results):
                    await call.collect(i, result)
                # After a change of the model's template, a text may be read as other messages.
                is_reread = call.was_read_again(range(n))
                if not (is_reread or call.has_mixed_revisions(range(n))):
                    break
                error = RevisionChanged(WEIGHTS_CHANGED_MESSAGE)
                is_edited = call.has_mixed_code()
                if not await backoff.wait(error):
                    if is_edited:
                        call.fail_all(RevisionChanged(CODE_CHANGED_MESSAGE))
                    else:
                        call.fail_model_samples(error)
                    break
                # Rules and external judges depend on the reading, but not on the weights.
                models = frozenset([*plan.extra_models, *plan.hosted_judges])
                names = plan.non_base_names if is_reread or is_edited else models
            end_call()
            scored = await self._update_scored(plan, call, range(n), results, options)
            results = self._compute_totals(plan, call, range(n), options, scored)
            return scored.mark(results, _name_model_reward(plan, options))

    def _start_call(self, plan: RewardPlan | None, options: CallOptions) -> CompositeCall | None:
        """Return the object that collects the components of one scoring call's composite reward.

        Returns None if the call needs only a single model's reward.

        Raises:
            InvalidInput: The call requests a reward that the service does not have.
        """
        if plan is None:
            if options.rewards and self._batcher.plan_id is not None:
                raise InvalidInput(
                    "cannot select `rewards`: this service has no composite rewards and returns "
                    "its model's reward only; remove `rewards` from the call"
                )
            return None
        if not _is_model_only(options):
            reader = SampleReader(plan, self.encoder, self._batcher.app)
            return CompositeCall(plan, self._fetcher, reader, options)
        if not plan.has_model:
            raise InvalidInput(
                "a call with `adapter` or an empty `rewards` list needs a reward model, but "
                f"{NO_MODEL_MESSAGE}"
            )
        return None

    def _make_scored(self, plan_id: str, job: str, attempt: str) -> ScoredRewards:
        """Create the record of one launch of a job. `plan_id` is only part of the cache key."""
        return ScoredRewards(lambda: self._batcher.fetch_scored_rewards(job, attempt))

    async def _update_scored(
        self,
        plan: RewardPlan | None,
        call: CompositeCall | None,
        indices: Sequence[int],
        model_results: Sequence[ScoreResult],
        options: CallOptions,
    ) -> ScoredRewards:
        """Return the rewards that have scored for the call's job, including these samples."""
        scored = self._get_scored(_get_plan_id(plan), options.position.job, options.attempt)
        if not _counts_in_statistics(options):
            return scored
        outcomes = list_model_outcomes(model_results, _name_model_reward(plan, options))
        if call:
            outcomes += list_component_outcomes(call.list_components(indices))
        await scored.update(outcomes, options.deadline)
        return scored

    def _compute_totals(
        self,
        plan: RewardPlan,
        call: CompositeCall,
        indices: Sequence[int],
        options: CallOptions,
        scored: ScoredRewards,
    ) -> list[ScoreResult]:
        scope = plan.id, options.position.job
        call.apply_breakers(
            indices,
            lambda name: self._get_breaker(scope, name, plan.rewards[name].max_failure_rate),
            scored.names,
        )
        return call.compute_results(indices)

    async def _get_plan(self, options: CallOptions) -> RewardPlan | None:
        """Return the composite reward config, if any, fetching it again if it may be outdated.

        Raises:
            InvalidInput: The call's `rewards` option is invalid, or is combined with `adapter`.
        """
        if options.adapter and options.rewards:
            raise InvalidInput("`adapter` and `rewards` are mutually exclusive; remove one")
        plan = self._plan
        requested = check_reward_selection(options.rewards) or ()
        unknown = any(plan is None or name not in plan.rewards for name in requested)
        expired = plan is not None and time.monotonic() > self._plan_expires
        if unknown or expired or self._batcher.plan_id != _get_plan_id(plan):
            await self._refresh_plan(options)
        return self._plan

    async def _has_plan_changed(
        self, plan: RewardPlan | None, results: Sequence[ScoreResult], options: CallOptions
    ) -> bool:
        """Return whether the composite reward config has changed since `plan` gave `results`."""
        if options.adapter:
            return False
        suspect = any(isinstance(r, RewardError) and r.code in _STALE_PLAN_CODES for r in results)
        outdated = self._batcher.plan_id not in (None, _get_plan_id(self._plan))
        if suspect or outdated:
            is_refreshed = await self._refresh_plan(options)
            if outdated and not is_refreshed:
                return True
        return _get_plan_id(self._plan) != _get_plan_id(plan)

    async def _refresh_plan(self, options: CallOptions) -> bool:
        """Fetch the composite reward config from the batcher, and return whether that succeeded.

        A failure is not raised here, because scoring fails for the same reason, and reports that
        reason for each sample.
        """
        self._plan_expires = time.monotonic() + PLAN_TTL_S
        app = self._batcher.app
        try:
            async with waits.watch([(app, MODEL)], options.patience.get_seconds((app, MODEL))):
                self._plan = await self._batcher.fetch_reward_plan(options.deadline)
        except RewardError as error:
            if isinstance(error, DeadlineExceeded):
                options.patience.spend((app, MODEL))
            return False
        return True


def _make_breaker(scope: tuple[str, str], name: str, max_failure_rate: float) -> CircuitBreaker:
    """Create the circuit breaker for the component `name`.

    `scope` (plan id, job) is used only as part of the cache key, so that each plan and training job
    gets a separate breaker.
    """
    return CircuitBreaker(max_failure_rate, f"rewards.{name}.max_failure_rate")


def _name_model_reward(plan: RewardPlan | None, options: CallOptions) -> str:
    """Return the name under which the statistics list the rewards of the call's model."""
    names = plan.primary_names if plan else ()
    return options.adapter or min(names, default=TOTAL)


def _is_mixed(call: CompositeCall | None, model_results: Mapping[int, ScoreResult]) -> bool:
    origins = {each.origin for each in model_results.values() if isinstance(each, Score)}
    if len(origins) > 1:
        return True
    if call is None:
        return False
    return call.has_mixed_revisions(model_results) or call.was_read_again(model_results)


def _get_plan_id(plan: RewardPlan | None) -> str:
    return "" if plan is None else plan.id


def _make_model_options(plan: RewardPlan | None, options: CallOptions) -> CallOptions:
    default_adapter = "" if plan is None else plan.adapter
    adapter = options.adapter or default_adapter
    return replace(options, adapter=adapter, transforms=())


def _is_model_only(options: CallOptions) -> bool:
    """Return whether the call wants only the model's or an adapter's score, not a composite."""
    if options.adapter:
        return True
    return options.rewards is not None and not options.rewards


def _counts_in_statistics(options: CallOptions) -> bool:
    """Return False for an empty `rewards` list, with which commands probe the model."""
    return options.rewards is None or bool(options.rewards or options.adapter)
