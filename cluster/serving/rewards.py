"""Several rewards in a service: the model's and the others, their total, and their health.

The deployment `Rewards` computes rules, functions and judges for all callers, in processes with
limits; see `cluster.rewards`. Every reward that is asked for gets its value or an error.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import replace
from typing import Any

from cluster.config import ClusterConfig
from cluster.data.rewards import or_error
from cluster.data.transforms import with_transformed
from cluster.errors import DeadlineExceeded, InvalidInput, NotReady, RevisionChanged, RewardError
from cluster.rewards.components import Components, Question
from cluster.rewards.health import LENGTH, REPETITION, Moments, Step
from cluster.rewards.plan import RewardPlan, failed_component, source_of
from cluster.rewards.rules import distinct_share
from cluster.serving.batching.batcher_client import (
    AppHandle,
    BatcherClient,
    answered,
    service_error,
)
from cluster.serving.calls import CallOptions, Deadline, pause, receive, within
from cluster.serving.metrics import ComponentMetrics
from cluster.serving.names import REWARDS
from cluster.serving.protocol import from_bytes, to_bytes
from cluster.serving.ray_metrics import RaySink
from cluster.serving.ray_private import on_one_loop
from cluster.serving.ray_session import serve_status
from cluster.serving.retry import being_cancelled, is_retryable, pause_s, unwrap_ray_error
from cluster.serving.scoring import (
    WINDOWS,
    ConversationScorer,
    Item,
    Pieces,
    ServedEncoder,
    windows,
)
from cluster.types import ChatWithTools, Component, Score

Answers = asyncio.Task[dict[int, Mapping[str, Component]]]
"""The rewards of a window's conversations by name."""


class ComposedScorer:
    """Scores conversations of one app; one serves many calls at once.

    While the model scores a call, its other rewards are computed; each result has all of them and
    their total. The service is asked for its `RewardPlan` before the first call. Every later answer
    of the batcher says which one it has, so a service with one reward is asked nothing more, and a
    client follows a new deployment from its first answer on.
    """

    def __init__(
        self, submitter: BatcherClient, others: OtherRewards, max_tokens: int | None = None
    ) -> None:
        """max_tokens: see `ConversationScorer`."""
        self._model = ConversationScorer(submitter, max_tokens)
        self._submitter, self._others = submitter, others
        self._plan: RewardPlan | None = None
        self._health = HealthObserver(submitter.observe)

    @property
    def encoder(self) -> ServedEncoder:
        """The served model's encoder."""
        return self._model.encoder

    async def score(self, n: int, pieces: Pieces, options: CallOptions) -> list[Item]:
        """As `ConversationScorer.score`. Raises InvalidInput for rewards that the service does not
        have."""
        asked = await self._asked(options)
        call = ComposedCall(self._others, options, self._plan)
        try:
            items = await self._model.score(n, call.seen(pieces), asked)
            if not self._has_several(options):
                if options.step is not None:
                    self._health.saw(options, [call.known.get(i) for i in range(n)], items)
                return items
            composed = [await self._composed(call, i, item) for i, item in enumerate(items)]
        finally:
            call.close()
        conversations = [call.known.get(i) for i in range(n)]
        self._health.saw(options, conversations, composed)
        return with_transformed(conversations, composed, options.transforms)

    async def stream(
        self, n: int, pieces: Pieces, options: CallOptions
    ) -> AsyncIterator[tuple[int, Item]]:
        """As `ConversationScorer.stream`."""
        asked = await self._asked(options)
        call = ComposedCall(self._others, options, self._plan)
        composing: dict[asyncio.Task[Item], int] = {}
        try:
            async for i, item in self._model.stream(n, call.seen(pieces), asked):
                if self._has_several(options):
                    composing[asyncio.create_task(self._composed(call, i, item))] = i
                else:
                    yield i, item
                for task in [task for task in composing if task.done()]:
                    yield composing.pop(task), task.result()
            while composing:
                done, _ = await asyncio.wait(composing, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    yield composing.pop(task), task.result()
        finally:
            call.close()
            for task in composing:
                task.cancel()

    async def _asked(self, options: CallOptions) -> CallOptions:
        """What the model is asked: see `RewardPlan.adapter`. Raises InvalidInput."""
        if options.adapter and options.rewards:
            raise InvalidInput(
                "`adapter` asks for its reward alone, and `rewards` for others; leave out one"
            )
        if options.adapter:
            return options
        known = "" if self._plan is None else self._plan.id
        if self._submitter.plan != known:
            with suppress(RewardError):  # then the answer itself says what is wrong
                self._plan = await self._submitter.reward_plan(options.deadline)
        return options if self._plan is None else replace(options, adapter=self._plan.adapter)

    def _has_several(self, options: CallOptions) -> bool:
        """Whether the service has several rewards, as its last answer said, and the call wants
        them."""
        if options.rewards is not None and self._submitter.plan == "" and not _of_model(options):
            raise InvalidInput("`rewards`: this service has its model's reward only")
        return bool(self._submitter.plan) and not _of_model(options)

    async def _composed(self, call: ComposedCall, i: int, item: Item) -> Item:
        """The result of item `i`, of which the model has given `item`."""
        if isinstance(item, RewardError):
            return item
        try:
            if self._plan is None or self._plan.id != self._submitter.plan:
                self._plan = await self._submitter.reward_plan(call.deadline)
            while (plan := self._plan) is not None:
                call.follow(plan)
                found = await call.composed(i, item)
                if not isinstance(found, RevisionChanged):
                    return found
                self._plan = await self._submitter.reward_plan(call.deadline)
                if self._plan is not None and self._plan.id == plan.id:
                    return found
        except RewardError as error:
            return error.at(i)
        return item  # deployed anew since, with its model's reward alone


class ComposedCall:
    """The rewards of one call beside its model's. known: its conversations, by index. deadline: on
    `time.monotonic`."""

    def __init__(self, others: OtherRewards, options: CallOptions, plan: RewardPlan | None) -> None:
        """plan: the service's, as far as it is known. Raises InvalidInput if it lacks a reward that
        the call asks for."""
        self.known: dict[int, Any] = {}
        self.deadline = options.deadline
        self._others, self._options = others, options
        self._room = asyncio.Semaphore(WINDOWS)
        self._asked: dict[int, Answers] = {}
        self._tasks: set[Answers] = set()
        self._plan: RewardPlan | None = None
        self._same: Mapping[str, float] | None = None
        self._weights: dict[int, Mapping[str, float] | InvalidInput] = {}
        if plan is not None and not _of_model(options):
            self.follow(plan)

    def follow(self, plan: RewardPlan) -> None:
        """Compute the rewards of `plan`, of all that is known and all that comes."""
        if self._plan is not None and self._plan.id == plan.id:
            return
        named = self._options.rewards is not None or plan.total.route is None
        self._same = plan.weights(self._options.rewards) if named else None
        self._weights, self._asked, self._plan = {}, {}, plan
        self._ask(self.known)

    async def seen(self, pieces: Pieces) -> Pieces:
        """`pieces`, whose rewards are asked for as they come."""
        async for piece in pieces:
            self.known.update(piece)
            self._ask(piece)
            yield piece

    async def composed(self, i: int, score: Score) -> Item:
        """The result of item `i`, of which the model has given `score`."""
        plan, weights = self._plan, self._weights_of(i)
        assert plan is not None
        if isinstance(weights, InvalidInput):
            return weights.at(i)
        components = (await self._asked[i])[i] if i in self._asked else {}
        found = plan.composed(score, components, weights)
        return found if isinstance(found, Score) else found.at(i)

    def close(self) -> None:
        """Compute nothing more."""
        for task in self._tasks:
            task.cancel()

    def _weights_of(self, i: int) -> Mapping[str, float] | InvalidInput:
        """The rewards of item `i`, with their weights."""
        if self._same is not None:
            return self._same
        if i not in self._weights:
            assert self._plan is not None
            self._weights[i] = or_error(self._plan.routed, self._fields(i))
        return self._weights[i]

    def _fields(self, i: int) -> Mapping[str, Any]:
        return self._options.fields[i] if self._options.fields else {}

    def _ask(self, piece: Mapping[int, Any]) -> None:
        """Ask for what the model does not give."""
        if self._plan is None:
            return
        questions: dict[int, Question] = {}
        for i, conversation in piece.items():
            weights = self._weights_of(i)
            if isinstance(conversation, RewardError) or isinstance(weights, InvalidInput):
                continue
            if names := self._plan.beside & weights.keys():
                questions[i] = Question(conversation, self._fields(i), names)
        for window in windows(questions):
            task = asyncio.create_task(self._answers(self._plan, window))
            self._tasks.add(task)
            self._asked |= dict.fromkeys(window, task)

    async def _answers(
        self, plan: RewardPlan, window: Mapping[int, Question]
    ) -> dict[int, Mapping[str, Component]]:
        async with self._room:
            questions = list(window.values())
            found = await self._others.answer(plan, questions, self._options)
        return dict(zip(window, found, strict=True))


def _of_model(options: CallOptions) -> bool:
    """Whether the call wants one reward alone, the model's or that of an adapter that it names."""
    return bool(options.adapter) or (options.rewards is not None and not options.rewards)


class OtherRewards:
    """Of one app, for one process.

    Rules, functions and judges are asked of the deployment Rewards, adapters and models of other
    applications of their batchers, all at the same time. Another application gives its model's
    reward, never a total of its own.
    """

    def __init__(self, app: str, connect: Callable[[str], BatcherClient]) -> None:
        """connect: makes the client of an app's batcher."""
        self._app, self._connect = app, connect
        self._client = RewardsClient(app, connect(app).reward_plan)
        self._scorers: dict[str, ConversationScorer] = {}

    async def answer(
        self, plan: RewardPlan, questions: Sequence[Question], options: CallOptions
    ) -> Answer:
        """For each question its rewards by name, each with a value or an error."""
        found: Answer = [{} for _ in questions]

        async def computed() -> None:
            of_rules = [q._replace(names=plan.computed & q.names) for q in questions]
            if any(question.names for question in of_rules):
                answer = await self._client.answer(plan, of_rules, options.deadline)
                for rewards, more in zip(found, answer, strict=True):
                    rewards |= more

        async def of_model(name: str, app: str | None, adapter: str) -> None:
            places = [i for i, question in enumerate(questions) if name in question.names]
            asked = [questions[i].conversation for i in places]
            own = CallOptions(options.priority, options.deadline, options.job, adapter=adapter)
            items = await self._scored(app or self._app, asked, own)
            source = f"adapter {adapter}" if app is None else f"app {app}"
            for i, item in zip(places, items, strict=True):
                found[i][name] = _component(source, item)

        await asyncio.gather(computed(), *(of_model(n, *m) for n, m in plan.models.items()))
        return found

    async def _scored(
        self, app: str, conversations: Sequence[object], options: CallOptions
    ) -> Sequence[Item]:
        async def at_once() -> Pieces:
            yield dict(enumerate(conversations))

        if not conversations:
            return []
        try:
            scorer = await self._scorer(app)
            return await scorer.score(len(conversations), at_once(), options)
        except RewardError as error:
            return [error] * len(conversations)

    async def _scorer(self, app: str) -> ConversationScorer:
        """Raises NotReady if there is no such application, whose calls would wait for it."""
        if app not in self._scorers:
            applications = (await asyncio.to_thread(serve_status)).applications
            if app not in applications:
                there = ", ".join(applications)
                raise NotReady(f"no application {app!r} is deployed; there are {there}")
            self._scorers.setdefault(app, ConversationScorer(self._connect(app)))
        return self._scorers[app]


def _component(source: str, item: Item) -> Component:
    if isinstance(item, Score):
        return Component(item.reward, f"{source}: {item.model}@{item.revision}")
    return failed_component(source, item)


logger = logging.getLogger("ray.serve.reward_cluster")

Answer = list[dict[str, Component]]
"""For each question its rewards by name."""


@on_one_loop
class Rewards:
    """Any number of replicas share the load, since they hold no state."""

    def __init__(self, config: ClusterConfig) -> None:
        """Raises ConfigError for a reward that cannot work here."""
        plan = RewardPlan.of(config)
        assert plan is not None, "not deployed without rewards"
        self._plan = plan.id
        self._sink = RaySink()
        self._metrics = ComponentMetrics(self._sink)
        self._components = Components(plan, self._metrics.judged)

    async def answer(self, ask: bytes) -> bytes:
        """ask, and the answer: `Questions` and `Answer` as `to_bytes` makes them. Raises
        RevisionChanged for questions of another plan, as while a deploy changes a rule."""
        plan, questions, deadline = from_bytes(ask)
        if plan != self._plan:
            raise RevisionChanged("the service's rewards are changing; ask again")
        answer = await self._components.answer(questions, receive(deadline))
        codes = Counter((name, c.code) for found in answer for name, c in found.items() if c.code)
        for (name, code), n in codes.items():
            self._metrics.error(name, code, n)
        return to_bytes(answer)

    async def check_health(self) -> None:
        """Called by Serve every few seconds."""
        self._sink.repeat_gauges()


class RewardsClient:
    """Calls the Rewards deployment of one app, from one process."""

    def __init__(self, app: str, served: Callable[[float | None], Awaitable[Any]]) -> None:
        """served: says which plan the app has, until a deadline."""
        self._handle, self._served = AppHandle(app, REWARDS), served

    async def answer(
        self, plan: RewardPlan, questions: Sequence[Question], deadline: float | None
    ) -> Answer:
        """Asks again if a process dies meanwhile, or has another plan than the app; what remains
        unanswered is an error, RevisionChanged if `plan` is no longer the app's."""
        for attempt in itertools.count():
            try:
                async with self._handle.call() as rewards:
                    ask = to_bytes((plan.id, questions, Deadline.of(deadline)))
                    asked = answered(rewards.answer.remote(ask))
                    answer: Answer = from_bytes(await within(asked, deadline))
                    return answer
            except (Exception, asyncio.CancelledError) as error:
                if being_cancelled():
                    raise
                why = unwrap_ray_error(error)
            if not is_retryable(why, attempt):
                return _all_failed(plan, questions, service_error(why))
            if not await self._is_served(plan, deadline):
                changed = RevisionChanged("the service's rewards have changed; ask again")
                return _all_failed(plan, questions, changed)
            if not await pause(pause_s(why, attempt), deadline):
                late = DeadlineExceeded(f"not computed in time; the last attempt ended with: {why}")
                return _all_failed(plan, questions, late)
            logger.info("asking for %d rewards again: %s", len(questions), why)
        raise AssertionError("unreachable")

    async def _is_served(self, plan: RewardPlan, deadline: float | None) -> bool:
        try:
            found = await self._served(deadline)
        except RewardError:  # then the next attempt says what is wrong
            return True
        return found is not None and found.id == plan.id


def _all_failed(plan: RewardPlan, questions: Sequence[Question], error: RewardError) -> Answer:
    return [
        {name: failed_component(source_of(plan.rewards[name]), error) for name in question.names}
        for question in questions
    ]


EVERY_S = 1.0
MOST = 4096
"""Results that are measured at a time; more are too many to be worth it."""
WORDS = 4
"""Of a sequence that counts as repeated."""
Told = Mapping[Step, Moments]
Seen = tuple[Step, str, Any, Score]
"""The name of the score's own reward, "" for none, its conversation, and the score."""


class HealthObserver:
    """Of one process. tell: gives the batcher what was seen.

    Nothing waits for it: once a second, the results that were returned meanwhile are measured in a
    thread of their own. What cannot be reported is lost, and no call knows of it.
    """

    def __init__(self, tell: Callable[[Told], Awaitable[object]]) -> None:
        self._tell = tell
        self._seen: list[Seen] = []
        self._telling: asyncio.Task[None] | None = None

    def saw(
        self,
        options: CallOptions,
        conversations: Sequence[Any],
        items: Sequence[Score | RewardError],
    ) -> None:
        """The results of a call."""
        step = options.step
        when = ("minute", int(time.time() // 60)) if step is None else ("step", step)
        pairs = zip(conversations, items, strict=True)
        # The total of some rewards is none of the service's.
        name = options.adapter or ("reward" if options.rewards is None else "")
        self._seen += [(when, name, chat, item) for chat, item in pairs if isinstance(item, Score)]
        del self._seen[:-MOST]
        if self._telling is None or self._telling.done():
            # An empty context: Serve would cancel it with the request that began it.
            self._telling = asyncio.create_task(self._tell_all(), context=Context())

    async def _tell_all(self) -> None:
        while self._seen:
            await asyncio.sleep(EVERY_S)
            seen, self._seen = self._seen, []
            try:
                await self._tell(await asyncio.to_thread(measured, seen))
            except Exception as error:  # the service may be ending
                logger.debug("the health of %d rewards was not reported: %s", len(seen), error)


def measured(seen: Sequence[Seen]) -> Told:
    """By step: the rewards of each response, its length and how much it repeats."""
    rows: dict[Step, list[dict[str, float]]] = {}
    for step, name, conversation, score in seen:
        row = {name: score.reward} if name else {}
        text = _response(conversation)
        if text is not None:
            row |= {LENGTH: len(text), REPETITION: 1 - distinct_share(text, WORDS)}
        row |= {n: c.value for n, c in score.components.items() if c.value is not None}
        rows.setdefault(step, []).append(row)
    found = {}
    for step, of in rows.items():
        names = dict.fromkeys([LENGTH, REPETITION, *(name for row in of for name in row)])
        found[step] = Moments.of({n: [row.get(n, float("nan")) for row in of] for n in names})
    return found


def _response(conversation: Any) -> str | None:
    """Its text; None if the conversation does not say where it begins."""
    if isinstance(conversation, ChatWithTools):
        conversation = conversation.messages
    if isinstance(conversation, str) or not isinstance(conversation, Sequence) or not conversation:
        return None
    last = conversation[-1]
    text = last.get("content") if isinstance(last, Mapping) else last
    return text if isinstance(text, str) else None
