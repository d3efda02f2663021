"""A job's history, compared with NumPy's statistics of the same rewards."""

import asyncio

import numpy as np
import pytest
from support.runs import Watched, score

from cluster.errors import NotReady, Overloaded, TooLong
from cluster.serving.runs.history import MAX_ENTRIES
from cluster.serving.runs.job import DOCTOR_JOB
from cluster.serving.runs.summary import pick_current
from cluster.serving.runs.usage import MAX_POINTS, UsageLog, combine_usage

HI = [("Hi", "a")]


@pytest.fixture
def job(monkeypatch):
    return Watched(monkeypatch)


async def test_a_step_has_the_statistics_of_all_its_calls(job):
    rng = np.random.default_rng(0)
    rewards = rng.normal(size=(10, 4))
    lengths = rng.integers(1, 50, (10, 4))
    rewards[:3] = 1.5

    for i in rng.permutation(40):
        g, k = divmod(i, 4)
        result = score(rewards[g, k], brief=float(g))
        await job.call([(f"Q{g}", "x" * lengths[g, k])], [result], 0.5, step=3)
    await job.call(HI * 2, [TooLong("long"), Overloaded("retried by the client")], 0.5, step=3)

    [step] = await job.steps()
    total = step.rewards["reward"]
    assert (total.mean, total.std) == pytest.approx((rewards.mean(), rewards.std()))
    assert total.by_length == pytest.approx(np.corrcoef(rewards.ravel(), lengths.ravel())[0, 1])
    assert (step.length, step.waited_s) == pytest.approx(((lengths.sum() + 1) / 41, 20.5))
    assert step.flat_groups == {"reward": 0.3, "brief": 1.0}
    assert step.first == 3
    assert step.n_samples == 41
    assert step.n_failed == 1


async def test_ids_and_tool_use_decide_the_groups(job):
    ask = {"role": "user", "content": "Q"}
    reply = {"role": "assistant", "content": "A"}
    rollouts = [[ask, reply | {"content": x}, {"role": "tool", "content": x}, reply] for x in "ab"]
    await job.call(rollouts, [score(1.0), score(1.0)], step=0)
    for rewards in ((1.0, 1.0), (2.0, 3.0)):  # An id means nothing in another call.
        await job.call([("a", "x"), ("b", "y")], [*map(score, rewards)], step=1, groups=[0, 0])
    await job.call([("a", "x"), ("b", "y")], [score(1.0)] * 2, step=2)
    found = [step.flat_groups for step in await job.steps()]
    assert found == [{"reward": 1.0}, {"reward": 0.5}, {}]


async def test_calls_without_a_step_are_numbered_by_burst(job):
    for took_s, after_s in ((2, 0), (2, 9), (3, 11), (60, -3), (1, 600)):
        await job.call(HI, [score(0.0)], took_s, after_s)
    [run] = (await job.settle()).runs
    found = [(step.first, step.n_samples, step.waited_s) for step in run.steps]
    assert run.unit == "burst"
    assert found == [(0, 2, 4), (1, 2, 60), (2, 1, 1)]


async def test_steady_traffic_is_cut_into_bursts(job):
    for _ in range(100):
        await job.call(HI, [score(0.0)], 10)
    assert [step.waited_s for step in await job.steps()] == [300, 300, 300, 100]


@pytest.mark.thorough
async def test_a_long_run_stays_whole_within_a_fixed_size(job):
    sizes = []
    for step in range(3000):
        await job.call(HI, [score(float(step), "new" if step >= 777 else "old")], step=step)
        if step in (599, 2999):
            sizes.append(len(await job.steps()))
    steps = await job.steps()
    assert sizes == [MAX_ENTRIES] * 2
    assert [s.first for s in steps] == [0, *(s.last + 1 for s in steps[:-1])]
    assert all(s.rewards["reward"].mean == pytest.approx((s.first + s.last) / 2) for s in steps)
    assert {s.waited_s for s in steps} == {1.0}
    assert max(s.n_steps for s in steps) <= 32
    assert [s.first for s in steps if s.model_changed] == [777]


async def test_an_outage_counts_as_waiting(job):
    await job.call(HI, [NotReady("no replica")], 600, step=0)
    [step] = await job.steps()
    assert step.waited_s == 600
    assert step.n_samples == 0
    assert step.rewards == {}


async def test_a_long_call_beside_many_short_ones_counts_once(job):
    for _ in range(200):
        await job.call(HI, [score(0.0)], 0.25, after_s=0.25, step=0)
    await job.call(HI, [score(0.0)], 100, after_s=-100, step=0)
    assert [step.waited_s for step in await job.steps()] == [100]


async def test_short_jobs_do_not_displace_a_run(job):
    for step in range(2):
        await job.call(HI, [score(0.0)], step=step, job="trainer")
    for i in range(40):
        await job.call(HI, [score(0.0)], job=f"command {i}")
    names = [run.job for run in (await job.settle()).runs]
    assert len(names) == 16
    assert names[0] == "command 39"
    assert names[-1] == "trainer"


async def test_the_next_batcher_continues_the_history(job, monkeypatch):
    await job.call(HI, [score(1.0)])
    while job.store.get() is None:
        await asyncio.sleep(0.01)
    successor = Watched(monkeypatch, store=job.store)
    assert len(await successor.steps()) == 1
    copy = await successor.settle()
    original = await job.settle()
    assert pick_current([copy, original]) is original
    await successor.call(HI, [score(2.0)], after_s=60)
    found = [(s.first, s.rewards["reward"].mean, s.waited_s) for s in await successor.steps()]
    assert found == [(0, 1, 1), (1, 2, 1)]


async def test_a_batcher_that_gets_the_reports_back_continues_the_history(job, monkeypatch):
    await job.call(HI, [score(0.0)], step=0)
    await job.wait_until_saved()
    other = Watched(monkeypatch, store=job.store)
    await other.call(HI, [score(1.0)], after_s=60, step=1)
    await other.wait_until_saved()
    job.use_clock(monkeypatch)
    await job.call(HI, [score(2.0)], after_s=120, step=2)
    assert [step.rewards["reward"].mean for step in await job.steps()] == [0, 1, 2]


async def test_a_reward_that_rises_with_length_gets_a_remark(job):
    for step in range(12):
        lengths = [10 * step + k for k in (1, 5, 9)]
        await job.call([("Q", "x" * n) for n in lengths], [*map(score, lengths)], after_s=20)
    [remark] = (await job.settle()).runs[0].remarks
    assert "longer responses explain 100%" in remark


def test_the_usage_log_covers_a_week_within_a_fixed_size():
    log = UsageLog(gpus_per_replica=2)
    week_s = 7 * 86_400
    for now in range(0, week_s + 1, 10):
        log.add(now, forward_s=now / 4, n_replicas=3)

    usage = log.report(n_replicas=3, items=1, tokens=2, queued_tokens=3)
    assert MAX_POINTS / 2 <= len(usage.times) <= MAX_POINTS
    assert usage.times[0] == 0
    assert usage.times[-1] == week_s
    assert usage.gpu_s_held == pytest.approx([6 * now for now in usage.times])

    both = combine_usage([usage, usage])
    assert both.gpu_s_used[-1] == week_s
    assert both.gpu_s_held[-1] == 6 * week_s
    assert both.tokens == 4


async def test_the_test_chat_of_doctor_gets_no_history(job):
    await job.call([("Hi", "Hello!")], [score(1.0)], job_name=DOCTOR_JOB)
    assert (await job.settle()).runs == ()
