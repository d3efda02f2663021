"""The state of one scoring call with composite rewards: each sample's components and total."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any

from cluster.calls.call_groups import GroupArrivals, find_group_error, list_groups
from cluster.calls.call_merger import MAX_ITEMS
from cluster.calls.options import CallOptions, ScoreResult
from cluster.config.judges import OWN_APP
from cluster.data.failures import CircuitBreaker, component_error
from cluster.data.media import to_text_sample
from cluster.data.results import catch_invalid
from cluster.data.sample import Sample
from cluster.errors import (
    DeadlineExceeded,
    InvalidInput,
    NotApplicable,
    RevisionChanged,
    RewardError,
    restate,
)
from cluster.rewards.components import Question
from cluster.rewards.groups import make_lone_member_error
from cluster.rewards.media import find_media_errors
from cluster.rewards.plan import (
    RewardPlan,
    describe_source,
    make_failed_component,
    make_model_component,
)
from cluster.serving.scoring.components.component_fetcher import ComponentFetcher
from cluster.serving.scoring.components.reading import SampleReader
from cluster.serving.scoring.model_scorer import MAX_WINDOWS_PER_CALL, ConversationFeed
from cluster.serving.scoring.windows import split_into_windows
from cluster.types import SCORING_VERSION, Component, Score

NO_MODEL_SCORE = Score(
    0.0, 0, 0, False, 0.0, 0.0, "", "", "reference", scoring_version=SCORING_VERSION
)
"""A blank `Score` for a sample that the reward model did not score. The sample's composite reward
is returned in a copy of it."""
_SKIP_MODEL = RewardError("this sample's composite reward does not include the reward model")
"""A placeholder for a conversation that the model must skip. It is an error because
`ConversationScorer` returns errors unchanged, without tokenizing them."""
_GROUP_NOT_READY = DeadlineExceeded(
    "the deadline passed before all responses of the group were ready; allow a longer deadline"
)
"""The result of a group reward until all members have arrived and it has been computed."""
_NOTHING_APPLIES = (
    "no reward applies to this sample, because each returned None or was skipped by its `when`; "
    "add a reward for such samples, or remove them from the dataset"
)
_NO_TURN_REWARDS = (
    "per_turn requires the reward model, but this sample's rewards do not include it; add the "
    "model's reward to `rewards`, pass `adapter`, or remove per_turn"
)


@dataclass(slots=True)
class _Partial:
    """One sample's partial results while its composite reward is being computed.

    Attributes:
        weights: The weight of each component that the sample gets, by name.
        base: The reward model's `Score`, or the error that fails the sample. The final result is a
            copy of this score with the weighted total as its reward.
        components: The components that have arrived so far, by name.
        fetches: The tasks that fetch the components other than the base model's, each with the
            future that is set as soon as it has those of this sample.
        read_by: The converter that read the sample's text for rules and judges.
        refused: The models that are not asked, because they might miss an image.
    """

    weights: Mapping[str, float]
    uses_model: bool = False
    input: Sample | None = None
    read_by: object = None
    refused: frozenset[str] = frozenset()
    base: ScoreResult = NO_MODEL_SCORE
    components: dict[str, Component] = field(default_factory=dict)
    fetches: list[tuple[asyncio.Task[None], asyncio.Future[None]]] = field(default_factory=list)


class CompositeCall:
    """Computes the composite reward, a weighted total, of each sample in one scoring call.

    The other components, such as rules and judges, are fetched while the reward model runs.

    Raises:
        InvalidInput: The call requests a reward that is not configured.
    """

    def __init__(
        self,
        plan: RewardPlan,
        fetcher: ComponentFetcher,
        reader: SampleReader,
        options: CallOptions,
    ) -> None:
        self._reader = reader
        self._plan = plan
        self._fetcher = fetcher
        self._options = options
        routed = options.rewards is None and plan.total.route is not None
        self._weights = {} if routed else plan.get_weights(options.rewards)
        self._samples: dict[int, _Partial] = {}
        self._slots = asyncio.Semaphore(MAX_WINDOWS_PER_CALL)
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def may_compare_groups(self) -> bool:
        """Whether a sample of this call may get a group reward."""
        return not self._plan.group_names.isdisjoint(self._weights or self._plan.rewards)

    async def start_fetching(self, feed: ConversationFeed, names: Set[str]) -> ConversationFeed:
        """Start computing the reward components `names`, such as rules, as conversations arrive.

        Yields:
            The same conversations, for the reward model to score. One that does not need the model
            is replaced by the placeholder `_SKIP_MODEL`.
        """
        group_names = self._plan.group_names & names if self.may_compare_groups else set()
        select = cache(frozenset(names - group_names).intersection)  # shared sets are pickled once
        groups = GroupArrivals(self._options.groups if group_names else ())
        async for arrived in feed:
            questions = {}
            model_input = {}
            for i, conversation in arrived.items():
                sample = self._samples.get(i) or self._add_sample(i, conversation)
                model_input[i] = self._to_model_input(sample, conversation)
                needed = select(tuple(sample.weights))
                if sample.refused:
                    needed -= sample.refused
                if needed:
                    questions[i] = Question(conversation, self._get_fields(i), needed)
            # A merged call that does not use the model must not wait for its tokenizer.
            kinds = [self._options.is_merged and self._samples[i].uses_model for i in questions]
            for kind in set(kinds):
                alike = {i: arrived[i] for i, k in zip(questions, kinds, strict=True) if k == kind}
                for window in split_into_windows(alike):
                    self._start_fetch({i: questions[i] for i in window})
            if group_names:
                self._fail_groups(arrived, group_names, _GROUP_NOT_READY)
                self._fetch_groups(groups.add(arrived), group_names)
            yield model_input

    async def collect(self, i: int, model_result: ScoreResult) -> None:
        """Store the reward model's result for sample `i`, then await its other rewards."""
        sample = self._samples.get(i) or self._add_sample(i, model_result)
        if sample.uses_model:
            sample.base = model_result
            if isinstance(model_result, Score):
                component = make_model_component(model_result)
            elif model_result.sample_fault and not (sample.input and sample.input.per_turn):
                # Keep the other components, and let `if_failed` replace the model's. Per-turn
                # rewards have no such substitute.
                component = make_failed_component("model", model_result)
                sample.base = NO_MODEL_SCORE
            else:
                return
            for name in sample.weights.keys() - self._plan.non_base_names - sample.refused:
                sample.components[name] = component
        for task, arrived in sample.fetches:
            await arrived
            if task.done():
                task.result()

    def has_mixed_revisions(self, indices: Iterable[int]) -> bool:
        """Return whether the samples' rewards mix two revisions or settings of one model."""
        used: set[tuple[str | None, str, str]] = set()
        settings: dict[str, str] = {}
        for i in indices:
            sample = self._samples[i]
            if not isinstance(sample.base, Score):
                continue
            for name, one in sample.components.items():
                if one.settings and settings.setdefault(name, one.settings) != one.settings:
                    return True
            if sample.base.revision:
                used.add((None, self._plan.adapter, sample.base.revision))
            for name, (app, adapter) in self._plan.extra_models.items():
                component = sample.components.get(name)
                if component and component.revision:
                    used.add((app, adapter, component.revision))
            for name, host in self._plan.hosted_judges.items():
                component = sample.components.get(name)
                if component and component.kind == "judge_changed":
                    return True
                if component and component.revision:
                    used.add((None if host == OWN_APP else host, "", component.revision))
        # An adapter's revision is `adapter+model`, so it also identifies the base weights.
        used |= {(app, "", revision.partition("+")[2]) for app, name, revision in used if name}
        return len(used) > len({(app, adapter) for app, adapter, _ in used})

    def has_mixed_code(self) -> bool:
        """Return whether two versions of a function's code have scored the samples."""
        versions = {
            (name, one.settings)
            for sample in self._samples.values()
            for name, one in sample.components.items()
            if one.settings and self._plan.rewards[name].call
        }
        return len(versions) > len(dict(versions))

    def fail_all(self, error: RevisionChanged) -> None:
        """Set `error` as the result of every sample that has no error yet."""
        for sample in self._samples.values():
            if isinstance(sample.base, Score):
                sample.base = error

    def was_read_again(self, indices: Iterable[int]) -> bool:
        """Return whether a new model has read a text after the rules and judges had seen it."""
        return any(
            one.input.read_by is not one.read_by
            for one in map(self._samples.__getitem__, indices)
            if one.uses_model and one.read_by and one.input and one.input.has_text
        )

    def fail_model_samples(self, error: RevisionChanged) -> None:
        """Set `error` as the result of every sample whose composite reward uses a reward model."""
        for sample in self._samples.values():
            if sample.weights.keys() - (
                self._plan.function_names - self._plan.hosted_judges.keys()
            ):
                sample.base = error

    def list_components(self, indices: Iterable[int]) -> list[dict[str, Component]]:
        """Return the components that `collect` has gathered for each sample."""
        return [self._samples[i].components for i in indices]

    def apply_breakers(
        self, indices: Iterable[int], breakers: Mapping[str, CircuitBreaker], scored: Container[str]
    ) -> None:
        """Report each component's failures to its circuit breaker.

        While a breaker is open, its component's failures stay errors instead of getting the
        substitute `if_failed`. `scored` names the rewards that have scored for this job.
        """
        rows = self.list_components(indices)
        for name, breaker in breakers.items():
            outcomes = _list_outcomes(rows, name)
            for error in filter(None, outcomes.values()):
                error.limit_was_met = name in scored
            refused = breaker._find_refused(outcomes)
            for i, reason in refused.items():
                component = rows[i][name]
                message = f"{component.message} ({reason})"
                rows[i][name] = replace(component, message=message, sample_fault=False)

    def compute_results(self, indices: Sequence[int]) -> list[ScoreResult]:
        """Return the composite reward of each sample as a `Score`, or the sample's error.

        Call `collect` first. If a member of a compared group has an error that it did not cause,
        so do all members, because a caller that retried only some would send part of the group.
        """
        results = {i: self._compute_result(i) for i in indices}
        if not self.may_compare_groups:
            return list(results.values())
        for group in list_groups(self._options.groups, indices):
            error = find_group_error([results[i] for i in group], None, None)
            if not error:
                continue
            for i in group:
                is_compared = not self._plan.group_names.isdisjoint(self._samples[i].weights)
                if is_compared and isinstance(results[i], Score):
                    results[i] = error.at(i)
        return list(results.values())

    def close(self) -> None:
        """Cancel the requests that are still in flight."""
        for task in self._tasks:
            task.cancel()

    def _compute_result(self, i: int) -> ScoreResult:
        sample = self._samples[i]
        result = sample.base
        unrouted = self._plan.get_unrouted_names(self._get_fields(i))
        declined = [n for n, one in sample.components.items() if one.code == NotApplicable.code]
        weights = {name: weight for name, weight in sample.weights.items() if name not in declined}
        unrouted += tuple(declined)
        if isinstance(result, Score) and declined and not weights:
            result = NotApplicable(_NOTHING_APPLIES)
        if isinstance(result, Score):
            result = self._plan.compose_score(result, sample.components, weights)
        if isinstance(result, Score):
            return replace(result, unrouted=unrouted) if unrouted else result
        result = result.at(i)
        result.unrouted = unrouted
        return result

    def _add_sample(self, i: int, conversation: Any) -> _Partial:
        weights = catch_invalid(
            lambda: self._weights or self._plan.get_route_weights(self._get_fields(i))
        )
        if not isinstance(conversation, Sample):
            sample = _Partial({}, base=conversation)
        elif isinstance(weights, InvalidInput):
            sample = _Partial({}, base=weights)
        else:
            sample = self._route(conversation, weights)
        self._samples[i] = sample
        return sample

    def _route(self, conversation: Sample, weights: Mapping[str, float]) -> _Partial:
        """Start a sample's results. A placeholder that may be text fails only some components."""
        refused = {}
        for name, error in find_media_errors(self._plan, weights.keys(), conversation).items():
            if conversation.per_turn or not error.sample_fault:
                return _Partial({}, base=restate(error, f"reward {name!r}: {error.message}"))
            config = self._plan.rewards[name]
            if not config.judge:  # A judge refuses it later, where a `when` sees the result.
                refused[name] = make_failed_component(describe_source(config), error)
        if conversation.per_turn and self._plan.primary_names.isdisjoint(weights):
            return _Partial({}, base=InvalidInput(_NO_TURN_REWARDS))
        if not refused:
            return _Partial(weights, not self._plan.local_models.isdisjoint(weights), conversation)
        uses_model = not self._plan.local_models.isdisjoint(weights.keys() - refused.keys())
        return _Partial(
            weights, uses_model, conversation, refused=frozenset(refused), components=refused
        )

    def _to_model_input(self, sample: _Partial, conversation: Sample) -> Sample | RewardError:
        if not sample.uses_model:
            return _SKIP_MODEL
        if conversation.media:
            seeing = self._plan.primary_names & self._plan.image_models
            if not seeing.isdisjoint(sample.weights):
                return conversation
        return to_text_sample(conversation)

    def _get_inputs(self, indices: Iterable[int]) -> list[Sample]:
        inputs = (self._samples[i].input for i in indices)
        return [sample for sample in inputs if sample]

    def _get_fields(self, i: int) -> Mapping[str, Any]:
        return self._options.fields[i] if self._options.fields else {}

    def _fetch_groups(self, groups: Iterable[Mapping[int, Any]], names: Set[str]) -> None:
        """Start computing the group rewards `names`. Each group has its conversations by index."""
        ids = self._options.groups
        whole: dict[int, dict[int, Question]] = {}
        for group in groups:
            # A member that cannot be routed is as good as lost.
            states = [
                conversation if self._samples[i].weights else self._samples[i].base
                for i, conversation in group.items()
            ]
            group_id = ids[next(iter(group))] if ids else None
            error = find_group_error(states, group_id, self._plan.total.group_size)
            if error:
                self._fail_groups(group, names, error)
                continue
            questions = {}
            for i, conversation in group.items():
                needed = names & self._samples[i].weights.keys()
                if needed:
                    questions[i] = Question(conversation, self._get_fields(i), needed)
            if len(questions) == 1 and any(isinstance(state, RewardError) for state in states):
                self._fail_groups(group, names, make_lone_member_error())
            elif questions:
                whole[len(whole)] = questions
        sizes = {k: sum(one.size for one in self._get_inputs(group)) for k, group in whole.items()}
        for window in split_into_windows(sizes, int):
            self._start_fetch({i: q for k in window for i, q in whole[k].items()}, ids)

    def _fail_groups(self, indices: Iterable[int], names: Set[str], error: RewardError) -> None:
        for sample in (self._samples[i] for i in indices):
            for name in names & sample.weights.keys():
                source = describe_source(self._plan.rewards[name])
                sample.components[name] = make_failed_component(source, error)

    def _list_calls(self, indices: Sequence[int]) -> Sequence[int]:
        """Return the number of each sample's call, or () if they may be treated as one call."""
        if self._options.calls:
            return [self._options.calls[i] for i in indices]
        # Merged calls of one sample arrive over HTTP without numbers, as a large stream does.
        are_singles = self._options.is_merged and len(indices) <= MAX_ITEMS
        return indices if are_singles else ()

    def _start_fetch(self, questions: Mapping[int, Question], ids: Sequence[Any] = ()) -> None:
        groups = [ids[i] for i in questions] if ids else ()
        indices = list(questions)
        options = replace(self._options, groups=groups, calls=self._list_calls(indices))
        arrivals = [asyncio.get_running_loop().create_future() for _ in indices]

        def store(position: int, components: Mapping[str, Component]) -> None:
            self._samples[indices[position]].components |= components
            if not arrivals[position].done():
                arrivals[position].set_result(None)

        async def fetch() -> None:
            try:
                async with self._slots:
                    uses_model = any(self._samples[i].uses_model for i in indices)
                    inputs = self._get_inputs(indices)
                    converter = await self._reader.read(inputs, uses_model, options)
                    for i in indices:
                        self._samples[i].read_by = converter
                    await self._fetcher.fetch(self._plan, [*questions.values()], options, store)
            finally:
                for position in range(len(indices)):
                    store(position, {})

        task = asyncio.create_task(fetch())
        self._tasks.append(task)
        for i, arrived in zip(indices, arrivals, strict=True):
            self._samples[i].fetches.append((task, arrived))


def _list_outcomes(
    rows: Sequence[Mapping[str, Component]], name: str
) -> dict[int, RewardError | None]:
    outcomes = {}
    for i, row in enumerate(rows):
        if name not in row:
            continue
        error = component_error(row[name]) if row[name].code else None
        # Recognized outages do not count, or the breaker would stay open after one has ended.
        if error is None or error.sample_fault:
            outcomes[i] = error
    return outcomes
