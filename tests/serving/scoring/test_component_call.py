"""Retries and patience in `Rewards`, with scripted backends. Time is virtual."""

import asyncio
import math
import random
import time
from collections import Counter, defaultdict

import pytest

from cluster.calls.options import CallOptions
from cluster.calls.progress import Patience
from cluster.config import ClusterConfig
from cluster.config.loader import parse_config
from cluster.errors import NotReady, ScoringFailed
from cluster.rewards.components import Question
from cluster.rewards.plan import RewardPlan, make_failed_component
from cluster.serving.scoring.components.component_call import (
    UNTIMED_RETRIES,
    ComponentCall,
    RetryBudget,
)
from cluster.types import Component

pytestmark = pytest.mark.usefixtures("virtual_time")
REWARDS = {
    "tests": {"call": "a:b"},
    "brief": {"rule": {"length": {}}},
    "ranked": {"rule": {"relative_length": "answer"}},
}
PLAN = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": REWARDS}))
RESET = NotReady("it raised ConnectionResetError")


@pytest.fixture(autouse=True)
def _seeded_pauses():
    random.seed(0)


class Backends:
    """`fails` gets a reward, a sample and the number of its run, and returns an error or None."""

    takes_s = 0.1

    def __init__(self, fails):
        self.fails = fails
        self.runs = Counter()
        self.began = time.monotonic()
        self.budgets = defaultdict(RetryBudget)

    @property
    def elapsed_s(self):
        return time.monotonic() - self.began

    def measure_progress(self):
        return dict.fromkeys(REWARDS, (0.0, True))

    async def compute(self, questions, *arguments):
        *_, emit, _calls = arguments
        await asyncio.sleep(self.takes_s)
        for name in REWARDS:
            results = {}
            for i, (sample, _, names) in enumerate(questions):
                if name in names:
                    self.runs[name, sample] += 1
                    error = self.fails(name, sample, self.runs[name, sample])
                    results[i] = make_failed_component("", error) if error else Component(1, "")
            emit(name, results)

    async def score(self, samples, names=("tests",), patience_s=600, **options):
        rows = {}
        questions = [Question(sample, {}, set(names)) for sample in samples]
        options = CallOptions(patience=Patience(patience_s), **options)
        await ComponentCall(PLAN, self, self.budgets, questions, options, rows.__setitem__).run()
        return [
            {name: one.value or one.message for name, one in rows[i].items()} for i in sorted(rows)
        ]


async def test_only_the_failed_component_of_the_failed_sample_runs_again():
    errors = {("tests", 1, 1): RESET, ("tests", 1, 2): RESET, ("tests", 2, 1): ScoringFailed("no")}
    backends = Backends(lambda *run: errors.get(run))
    rows = await backends.score(range(3), ["tests", "brief"])
    assert rows == [{"tests": 1, "brief": 1}] * 2 + [{"tests": "no", "brief": 1}]
    assert {run: n for run, n in backends.runs.items() if n > 1} == {("tests", 1): 3}


async def test_a_group_reward_runs_again_for_the_whole_group():
    backends = Backends(lambda *run: run == ("ranked", 3, 1) and RESET)
    assert await backends.score(range(4), ["ranked"], groups=[7, 7, 8, 8]) == [{"ranked": 1}] * 4
    assert list(backends.runs.values()) == [1, 1, 2, 2]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("patience_s", "deadline_s", "limit_s"),
    [(100, None, 100), (math.inf, None, 600), (None, None, 600), (None, 90, 90)],
)
async def test_a_backend_that_is_down_gets_no_storm_and_is_named(patience_s, deadline_s, limit_s):
    backends = Backends(lambda *_: RESET)
    options = {"patience_s": patience_s, "deadline": deadline_s and time.monotonic() + deadline_s}
    calls = [backends.score(range(i, i + 256), **options) for i in range(0, 1024, 256)]
    messages = {row["tests"] for rows in await asyncio.gather(*calls) for row in rows}
    assert messages == {f"{RESET.message} (retried until the call's time limit)"}
    assert backends.elapsed_s == pytest.approx(limit_s, rel=0.05)
    assert backends.runs.total() <= 2 * 1024 + 64 + 2 * backends.elapsed_s


@pytest.mark.parametrize("patience_s", [600, None], ids=["hook", "future"])
async def test_the_waiting_samples_follow_quickly_once_a_backend_is_back(patience_s):
    backends = Backends(lambda *_: backends.elapsed_s < 200 and RESET)
    assert await backends.score(range(1024), patience_s=patience_s) == [{"tests": 1}] * 1024
    assert backends.elapsed_s < 215


@pytest.mark.parametrize(("n_resets", "patience_s"), [(1, 1), (3, 10)])
async def test_a_few_resets_do_not_wait_behind_samples_that_always_fail(n_resets, patience_s):
    backends = Backends(lambda _, sample, run: (sample != "healthy" or run <= n_resets) and RESET)
    hopeless = asyncio.create_task(backends.score(range(1024)))
    await asyncio.sleep(60)
    for _ in range(30):
        backends.runs.clear()
        assert await backends.score(["healthy"], patience_s=patience_s) == [{"tests": 1}]
    hopeless.cancel()


@pytest.mark.parametrize("hopeless", [range(64), range(192, 256)])
async def test_samples_that_always_fail_do_not_hold_up_the_others_after_an_outage(hopeless):
    backends = Backends(lambda _, i, __: (i in hopeless or backends.elapsed_s < 60) and RESET)
    rows = await backends.score(range(256))
    assert [i for i, row in enumerate(rows) if row != {"tests": 1}] == list(hopeless)


async def test_time_in_a_backends_queue_does_not_count_against_the_retries():
    backends = Backends(lambda _, __, run: run < 4 and RESET)
    backends.takes_s = 1000
    assert await backends.score(["healthy"]) == [{"tests": 1}]
    backends.fails = lambda *_: RESET
    await backends.score(["hopeless"])
    assert backends.runs["tests", "hopeless"] == UNTIMED_RETRIES + 2
