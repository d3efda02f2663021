"""Conversations to rewards over a service that a test scripts: one revision a call, the served
model's tokenizer, a few windows at a time."""

from __future__ import annotations

import asyncio
import threading
import time
from asyncio import create_task as start
from dataclasses import replace

import numpy as np
import pytest
from support.model_info import model_info

from cluster.config import ClusterConfig, EngineConfig, TransformConfig
from cluster.engine.encoder import ChatEncoder
from cluster.errors import (
    EncoderChanged,
    InvalidInput,
    RevisionChanged,
    RewardError,
    ScoringFailed,
    UnknownAdapter,
)
from cluster.rewards.health import LENGTH, REPETITION, Health, report
from cluster.rewards.plan import RewardPlan, failed_component
from cluster.serving import scoring
from cluster.serving.calls import CallOptions
from cluster.serving.protocol import ServedModel
from cluster.serving.rewards import ComposedScorer
from cluster.serving.scoring import AT_ONCE_CHARS, AT_ONCE_ITEMS, ConversationScorer, size
from cluster.settings import parse_config
from cluster.types import Component, Encoding, Score

pytestmark = pytest.mark.usefixtures("virtual_time")


class Encoder:
    """Encodes text as its code points; text longer than `limit` is refused."""

    def __init__(self, fingerprint, limit=50):
        self.fingerprint, self.limit = fingerprint, limit
        self.n_calls, self.thread = 0, None

    def encode_all(self, conversations):
        self.n_calls, self.thread = self.n_calls + 1, threading.get_ident()
        return [
            Encoding(
                np.array([ord(c) for c in "".join(text)], np.int32), fingerprint=self.fingerprint
            )
            if len(text) <= self.limit
            else InvalidInput("too long", i)
            for i, text in enumerate(conversations)
        ]


def served(fingerprint, model="m", revision="r1"):
    info = model_info(model=model, revision=revision, encoder=fingerprint)
    return ServedModel(info, EngineConfig(model=model, revision=revision))


class Service:
    """The batcher client of a service. An item's reward is the sum of its ids.

    serves: what a replica says. up: cleared, none says anything. revisions: what the answers to the
    coming calls name, one a call; the last one stays. deployed: its plan of several rewards.
    """

    def __init__(self):
        self.plan = self.deployed = None
        self.serves, self.revisions = served("f1"), ["r1"]
        self.up = asyncio.Event()
        self.up.set()
        self.n_looks = 0
        self.asked, self.options = [], []
        self.health = Health()

    async def observe(self, found):
        self.health.add(found)

    async def served(self, deadline):
        self.n_looks += 1
        await self.up.wait()
        return self.serves

    async def reward_plan(self, deadline):
        return self.deployed

    async def adapters(self, deadline):
        return {"new"}

    async def results(self, encodings, *options):
        self.plan = "" if self.deployed is None else self.deployed.id
        revision = self.revisions.pop(0) if len(self.revisions) > 1 else self.revisions[0]
        self.asked.append(list(encodings))
        self.options.append(options)
        for i, encoding in encodings.items():
            if encoding.fingerprint != self.serves.info.encoder:
                yield i, EncoderChanged("another encoder", i)
            else:
                reward = float(encoding.input_ids.sum())
                yield i, Score(reward, 1, 0, False, 0.0, 0.0, "m", revision, "invariant")


@pytest.fixture
def service():
    return Service()


@pytest.fixture
def encoders():
    """By model. One that is not here has the fingerprint that is served."""
    return {}


@pytest.fixture
def loaded():
    """Models whose tokenizers were loaded."""
    return []


@pytest.fixture
def scorer(service, encoders, loaded, monkeypatch):
    def load(engine):
        loaded.append(engine.model)
        return encoders.get(engine.model) or Encoder(service.serves.info.encoder)

    monkeypatch.setattr(ChatEncoder, "load", load)
    return ConversationScorer(service)


async def pieces(*known):
    for piece in known:
        yield piece


def shown(items):
    return [item.reward if isinstance(item, Score) else item.code for item in items]


async def ask(scorer, *texts, seconds=None, **options):
    """Rewards, or codes of errors."""
    deadline = None if seconds is None else time.monotonic() + seconds
    known = pieces(dict(enumerate(texts)))
    return shown(await scorer.score(len(texts), known, CallOptions(deadline=deadline, **options)))


async def test_a_call_is_scored_by_its_options_and_loads_one_tokenizer(scorer, service, loaded):
    assert not scorer.encoder.ready()
    assert await asyncio.gather(*(ask(scorer, "a", priority=3, job="0100") for _ in range(5))) == (
        [[97.0]] * 5
    )
    assert scorer.encoder.ready()
    assert service.options == [(3, None, False, "0100")] * 5
    assert (service.n_looks, loaded) == (1, ["m"])


async def test_a_roll_takes_the_tokenizer_with_it_and_the_way_back_loads_nothing(
    scorer, service, encoders, loaded
):
    """What a replica refuses as another model's is encoded again, and never a number."""
    encoders |= {"m": Encoder("f1"), "n": Encoder("f2")}
    for serves in (served("f1"), served("f2", "n"), served("f1")):
        service.serves = serves
        assert await ask(scorer, "a", "b") == [97.0, 98.0]
    assert service.asked == [[0, 1]] * 5, "refused once after each roll"
    assert loaded == ["m", "n"]
    encoders["m"] = Encoder("f3")
    service.serves = served("f3")
    assert await ask(scorer, "a") == [97.0], "other files under the same name"


async def test_without_a_fingerprint_the_config_tells_a_change(scorer, service, loaded):
    for revision, n_loaded in (("r1", 1), ("r1", 1), ("r2", 2)):
        service.serves = served("", revision=revision)
        await scorer.encoder.refresh(None)
        assert len(loaded) == n_loaded


async def test_files_that_encode_otherwise_here_than_on_the_replicas_are_refused(scorer, encoders):
    encoders["m"] = Encoder("elsewhere")
    assert await ask(scorer, "a") == ["model_refused"]


async def test_an_encoder_that_stays_stale_ends_with_the_error_at_the_deadline(scorer, service):
    await ask(scorer, "a")

    async def others(encodings, *_):
        for i in encodings:
            yield i, EncoderChanged("another replica's tokenizer", i)

    service.results = others
    assert await ask(scorer, "a", seconds=10) in (["encoder_changed"], ["deadline_exceeded"])


async def test_a_stale_encoder_refuses_nothing_that_the_served_model_takes(
    scorer, service, encoders
):
    encoders |= {"m": Encoder("f1", limit=2), "n": Encoder("f2", limit=4)}
    assert await ask(scorer, "aaa", "b") == ["invalid_input", 98.0]
    await asyncio.sleep(10)
    service.serves = served("f2", model="n")
    assert await ask(scorer, "aaa", "b") == [291.0, 98.0]
    await asyncio.sleep(10)
    service.up.clear()
    assert await ask(scorer, "aaaaa") == ["invalid_input"], "not asked for ever"


async def test_models_that_answer_by_turns_cost_a_refusal_no_busy_loop(
    scorer, service, encoders, monkeypatch
):
    monkeypatch.setattr(scoring, "CONFIRMED_S", 0.0)
    encoders |= {"m": Encoder("f1", limit=2), "n": Encoder("f2", limit=2)}
    n_asked = 0

    async def by_turns(deadline):
        nonlocal n_asked
        n_asked += 1
        assert n_asked < 1000, "asked without a pause"
        return served("f1") if n_asked % 2 else served("f2", model="n")

    monkeypatch.setattr(service, "served", by_turns)
    assert await ask(ConversationScorer(service), "aaa", seconds=60) == ["deadline_exceeded"]


async def test_an_adapter_that_only_some_replicas_have_yet_is_asked_for_until_one_answers(
    scorer, service
):
    """As while a deploy adds or removes it. One that none has is refused, by that item alone."""
    has = iter([False, False, True])

    async def rolling(encodings, *_):
        known = next(has)
        for i, encoding in encodings.items():
            error = UnknownAdapter.among(encoding.adapter, ["new"])
            yield i, Score(1.0, 1, 0, False, 0, 0, "m:new", "r1", "invariant") if known else error

    service.results = rolling
    assert await ask(scorer, "a", adapter="new") == [1.0]
    has = iter([False])
    assert await ask(scorer, "a", adapter="old") == ["unknown_adapter"]


async def test_a_call_is_answered_by_the_one_revision_that_stays(scorer, service):
    service.revisions = ["r1", "r2", "r3"]
    known = pieces({0: "a", 1: "b"}, {2: "c", 3: InvalidInput("x")})
    items = await scorer.score(4, known, CallOptions())
    assert shown(items) == [97.0, 98.0, 99.0, "invalid_input"]
    assert {item.revision for item in items[:3]} == {"r3"}


async def test_a_call_that_never_agrees_says_so_at_its_deadline(scorer, service):
    service.revisions = [f"r{i}" for i in range(10_000)]
    options = CallOptions(deadline=time.monotonic() + 10)
    items = await scorer.score(2, pieces({0: "a"}, {1: "b"}), options)
    codes = {item.code for item in items if isinstance(item, RewardError)}
    assert codes
    assert codes <= {"revision_changed", "deadline_exceeded"}
    assert len({item.revision for item in items if isinstance(item, Score)}) <= 1


async def test_what_is_there_is_scored_though_the_rest_never_comes(scorer):
    async def known():
        yield {0: "a", 2: InvalidInput("its reference failed")}
        await asyncio.Event().wait()

    items = await scorer.score(3, known(), CallOptions(deadline=time.monotonic() + 1))
    assert shown(items) == [97.0, "deadline_exceeded", "invalid_input"]
    assert [item.item for item in items[1:]] == [1, 2]


async def test_a_call_without_an_answer_from_any_replica_ends_at_its_own_deadline(scorer, service):
    service.up.clear()
    patient = start(ask(scorer, "a"))
    assert await ask(scorer, "a", seconds=5) == ["deadline_exceeded"]
    assert not patient.done()
    service.up.set()
    assert await patient == [97.0]
    assert await ask(scorer, "a", seconds=-1) == ["deadline_exceeded"]
    assert len(service.asked) == 1, "a deadline that is past starts nothing"


async def test_a_stream_hands_on_what_is_there_while_the_rest_is_awaited(scorer):
    late, order = asyncio.Event(), []

    async def known():
        yield {1: "a"}
        await late.wait()
        yield {0: "b"}

    async for i, _ in scorer.stream(2, known(), CallOptions()):
        order.append(i)
        late.set()
    assert order == [1, 0]


async def test_an_unexpected_error_ends_a_call_and_a_stream(scorer, service):
    async def broken(*_):
        raise KeyError("a mistake of ours")
        yield

    service.results = broken
    with pytest.raises(KeyError):
        await ask(scorer, "a")
    with pytest.raises(KeyError):
        async for _ in scorer.stream(1, pieces({0: "a"}), CallOptions()):
            pass


@pytest.mark.parametrize("limit", ["WINDOW_ITEMS", "WINDOW_CHARS"])
async def test_a_large_call_is_held_in_a_few_windows_at_a_time(scorer, service, monkeypatch, limit):
    monkeypatch.setattr(scoring, limit, 2)
    running, most, answer = 0, 0, service.results

    async def counted(*args):
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(1)
        async for result in answer(*args):
            yield result
        running -= 1

    service.results = counted
    texts = ["longer than a window", *map(chr, range(100, 160))]
    assert await ask(scorer, *texts) == [sum(map(ord, text)) for text in texts]
    assert most == scoring.WINDOWS
    assert {len(items) for items in service.asked} <= {1, 2}


async def test_less_urgent_calls_hold_up_no_others(scorer, service, monkeypatch):
    monkeypatch.setattr(scoring, "WINDOWS_PER_PRIORITY", 1)
    opened, answer = asyncio.Event(), service.results

    async def held(encodings, priority, *more):
        if priority == 0:
            await opened.wait()
        async for result in answer(encodings, priority, *more):
            yield result

    service.results = held
    idle = [start(ask(scorer, text)) for text in "ab"]
    await asyncio.sleep(1)
    assert await ask(scorer, "c", seconds=5) == ["deadline_exceeded"], "a window waits, of its kind"
    assert await ask(scorer, "d", priority=1) == [100.0]
    opened.set()
    assert await asyncio.gather(*idle) == [[97.0], [98.0]]


@pytest.mark.parametrize(
    ("texts", "at_once"),
    [
        (["x"] * AT_ONCE_ITEMS, True),
        (["x"] * (AT_ONCE_ITEMS + 1), False),
        (["x" * AT_ONCE_CHARS], True),
        (["x" * (AT_ONCE_CHARS + 1)], False),
    ],
)
async def test_only_what_is_short_is_encoded_on_the_event_loop(scorer, encoders, texts, at_once):
    encoder = encoders["m"] = Encoder("f1", limit=10**9)
    assert await ask(scorer, *texts) == [ord("x") * len(text) for text in texts]
    assert (encoder.thread == threading.get_ident()) == at_once


def test_text_in_parts_counts_as_text():
    parts = [{"type": "text", "text": "x" * 1000}] * 3
    assert size([{"role": "user", "content": parts}]) >= 3000
    assert size(([{"role": "user", "content": "x" * 3000}], "y" * 500)) >= 3500


class Rewards:
    """The `OtherRewards` of a service: each is the row's field `give`.

    asked: the names of each call. hold: until it is set, a row with `late` has no answer.
    """

    def __init__(self):
        self.asked, self.hold = [], asyncio.Event()

    async def answer(self, plan, questions, options):
        self.asked.append([question.names for question in questions])
        if any("late" in question.fields for question in questions):
            await self.hold.wait()
        return [
            {name: given(question.fields.get("give", 1.0)) for name in question.names}
            for question in questions
        ]


def given(value):
    if isinstance(value, RewardError):
        return failed_component("rule length", value)
    return Component(value, "rule length")


def plan_of(**rewards):
    rewards = {"quality": {"model": True}, **rewards}
    return RewardPlan.of(parse_config(ClusterConfig, {"rewards": rewards}))


RULE = {"rule": {"length": {}}}


@pytest.fixture
def rewards():
    return Rewards()


@pytest.fixture
def composed(scorer, service, rewards):
    return ComposedScorer(service, rewards)


async def test_a_service_with_one_reward_is_asked_for_no_other(composed, service, rewards):
    assert await ask(composed, "a") == [97.0]
    assert await ask(composed, "a", fields=[{"answer": "b"}]) == [97.0]
    assert rewards.asked == []
    with pytest.raises(InvalidInput, match="model's reward only"):
        await ask(composed, "a", rewards=["quality"])


async def test_each_result_has_all_rewards_and_their_total(composed, service, rewards):
    service.deployed = plan_of(brief={**RULE, "weight": 2}, seen={**RULE, "weight": 0})
    fields = [{"give": 0.5}, {}, {"give": ScoringFailed("hangs")}, {"give": 0.5}]
    known = {0: "a", 1: InvalidInput("its reference failed"), 2: "c", 3: "a" * 51}
    for _ in range(2):  # the first call does not know the plan
        options = CallOptions(fields=fields)
        items = await composed.score(4, pieces(known), options)
        assert shown(items) == [98.0, "invalid_input", "scoring_failed", "invalid_input"]
        assert [item.item for item in items[1:]] == [1, 2, 3]
        assert {name: one.value for name, one in items[0].components.items()} == {
            "quality": 97.0,
            "brief": 0.5,
            "seen": 0.5,
        }
        assert items[2].components["quality"].value == 99.0
    assert await ask(composed, "a", rewards={"brief": 3}) == [3.0]
    assert rewards.asked[-1] == [{"brief"}]
    assert await ask(composed, "a", rewards=["quality"]) == [97.0]
    (item,) = await composed.score(1, pieces({0: "a"}), CallOptions(rewards=[]))
    assert (item.reward, item.components) == (97.0, {})
    assert len(rewards.asked) == 3, "nothing but the model's was wanted"
    with pytest.raises(InvalidInput, match="no reward 'other'"):
        await ask(composed, "a", rewards=["other"])


async def test_a_call_follows_rewards_that_are_deployed_anew_while_they_are_computed(
    composed, service, rewards
):
    service.deployed = plan_of(brief=RULE)
    assert await ask(composed, "a") == [98.0]
    answer, old = rewards.answer, service.deployed

    async def changing(plan, questions, options):
        """The model's answer still names the old plan, which nobody computes any more."""
        await asyncio.sleep(1)
        service.deployed = anew
        if plan.id != old.id:
            return await answer(plan, questions, options)
        gone = failed_component("rule length", RevisionChanged("ask again"))
        return [dict.fromkeys(question.names, gone) for question in questions]

    rewards.answer = changing
    anew = plan_of(brief={**RULE, "weight": 5})
    assert await ask(composed, "a", "b") == [102.0, 103.0]
    service.deployed, anew = old, None
    assert await ask(composed, "a", "b") == [97.0, 98.0]


async def test_where_all_rewards_are_others_an_adapter_scores_in_place_of_the_model(
    composed, service
):
    """Which may be a language model without a head."""
    two = {"kind": {"adapter": "a"}, "brief": RULE}
    service.deployed = RewardPlan.of(parse_config(ClusterConfig, {"rewards": two}))
    answer = service.results

    async def headless(encodings, *options):
        async for i, score in answer(encodings, *options):
            name = encodings[i].adapter
            yield i, replace(score, model=f"m:{name}") if name else UnknownAdapter("no head")

    service.results = headless
    for _ in range(2):
        assert await ask(composed, "a") == [2.0]
    (item,) = await composed.score(1, pieces({0: "a"}), CallOptions(rewards=[]))
    assert (item.reward, item.model, item.components) == (97.0, "m:a", {}), "as totals name it"


async def test_an_adapter_that_a_call_names_scores_alone(composed, service, rewards):
    """Its score is neither the reward `quality`, which is the model's, nor a total."""
    service.deployed, answer = plan_of(brief=RULE), service.results

    async def adapted(encodings, *options):
        async for i, score in answer(encodings, *options):
            yield i, replace(score, model=f"m:{encodings[i].adapter}")

    assert await ask(composed, "a") == [98.0]
    service.results = adapted
    (item,) = await composed.score(1, pieces({0: "a"}), CallOptions(adapter="kind"))
    assert (item.reward, item.model, item.components) == (97.0, "m:kind", {})
    with pytest.raises(InvalidInput, match="leave out one"):
        await ask(composed, "a", adapter="kind", rewards=["brief"])


async def test_each_row_gets_the_rewards_of_its_route(composed, service, rewards):
    config = {"brief": RULE, "long": RULE, "quality": {"model": True}}
    routes = {"math": ["brief"], "chat": ["quality"], "both": ["quality", "long"]}
    total = {"route": "domain", "routes": routes}
    found = parse_config(ClusterConfig, {"rewards": config, "total": total})
    service.deployed = RewardPlan.of(found)
    fields = [{"domain": domain} for domain in ("math", "chat", "both", "law")]
    assert await ask(composed, *"abcd", fields=fields) == [1.0, 98.0, 100.0, "incomplete_input"]
    assert rewards.asked == [[{"brief"}, {"long"}]]
    assert await ask(composed, "a", rewards=["quality"]) == [97.0], "a call's choice needs no route"


async def test_the_health_of_rewards_is_told_by_training_step(composed, service):
    async def scored(**options):
        chats = {0: ("Hi", "a b"), 1: ("Hi", "a b a b a b a b"), 2: "a"}
        await composed.score(3, pieces(chats), CallOptions(**options))

    await scored()
    await asyncio.sleep(10)
    assert not service.health.steps, "a model's reward alone is watched where a step is named"
    await scored(step=7)
    service.deployed = plan_of(brief=RULE)
    await scored(step=8)
    await scored(step=8)
    while 8 not in (steps := service.health.latest()):
        await asyncio.sleep(1)
    assert list(steps) == [7, 8]
    (alone,), several = report(steps[7]).items(), report(steps[8])
    assert (alone[0], alone[1].n) == ("reward", 3)
    assert several.keys() == {"reward", "quality", "brief"}
    assert (several["brief"].n, several["brief"].std, several["brief"].saturated) == (6, 0, 1)
    assert steps[8].n(LENGTH) == 4, "a text without its prompt does not say where it begins"
    assert steps[8].mean(REPETITION) == pytest.approx((0 + 0.6) / 2)


async def test_rewards_that_are_asked_for_one_by_one_are_told_apart(composed, service):
    """As by a trainer that weighs them itself; how two of them agree is then not known."""
    service.deployed = plan_of(brief=RULE)
    for name in ("brief", "quality"):
        options = CallOptions(step=1, rewards=[name])
        await composed.score(1, pieces({0: ("Hi", "a b")}), options)
    await asyncio.sleep(10)
    found = report(service.health.latest()[1])
    assert {name: (one.n, dict(one.agrees)) for name, one in found.items()} == {
        "brief": (1, {}),
        "quality": (1, {}),
    }


async def test_transforms_are_of_the_total(composed, service):
    service.deployed = plan_of(brief=RULE)
    options = CallOptions(transforms=(TransformConfig("affine", {"mean": 0, "std": 0.5}),))
    (item,) = await composed.score(1, pieces({0: "a"}), options)
    assert (item.reward, item.transformed_reward) == (98.0, 196.0)


async def test_other_rewards_are_computed_while_the_model_scores(composed, service, rewards):
    service.deployed = plan_of(brief=RULE)
    await ask(composed, "a")
    service.up.clear()
    service.serves = served("f2")  # the model's answer waits for its new tokenizer
    call = start(ask(composed, "a", seconds=60))
    while len(rewards.asked) < 2:
        await asyncio.sleep(0.1)
    assert not call.done()
    service.up.set()
    await call


async def test_a_new_deployment_is_followed_from_its_first_answer_on(composed, service):
    for deployed, reward in (
        (plan_of(brief=RULE), 98.0),
        (plan_of(brief={**RULE, "weight": 3}), 100.0),
        (None, 97.0),
        (plan_of(long=RULE), 98.0),
    ):
        service.deployed = deployed
        assert await ask(composed, "a") == [reward]


async def test_a_stream_waits_for_nothing_but_an_items_own_rewards(composed, service, rewards):
    service.deployed = plan_of(brief=RULE)
    await ask(composed, "a")
    order = []
    options = CallOptions(fields=[{"late": True}, {}])
    async for i, item in composed.stream(2, pieces({0: "a"}, {1: "b"}), options):
        order.append((i, item.reward))
        rewards.hold.set()
    assert order == [(1, 99.0), (0, 98.0)]
