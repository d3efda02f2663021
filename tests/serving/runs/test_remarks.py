"""Which runs get a warning in their job's log."""

import numpy as np
import pytest
from support.effects import QUALITY, make_plan, send
from support.runs import Watched, score

from cluster.errors import InvalidInput, ScoringFailed
from cluster.launch.run import reward_warnings
from cluster.serving.runs.entry import Entry
from cluster.serving.runs.moments import Moments
from cluster.serving.runs.remarks import find_firm_warnings, list_remarks


def simulate(seed, accuracy, quality, length, n_groups=16):
    """Return 500 steps of means that move through the given points. Prompts differ in all three."""
    rng = np.random.default_rng(seed)
    entries = []
    wander = 0.0
    for step in range(500):
        wander = 0.98 * wander + rng.normal(0, 0.003)
        now = [np.interp(step, np.linspace(0, 499, len(p)), p) for p in (accuracy, quality, length)]
        prompts = rng.normal(size=(3, n_groups)).repeat(4, axis=1)
        own = rng.random(4 * n_groups) < now[0] + wander + 0.2 * prompts[0]
        lengths = rng.normal(now[2] + 100 * prompts[1], 50)
        total = rng.normal(now[1] + prompts[2] + lengths / 100)
        moments = Moments.from_columns({"@length": lengths, "@trainer": own, "reward": total})
        entries.append(Entry(step, step, "", step, step, moments=moments))
    return entries


def jump(before, after):
    return [before] * 60 + [after] * 40


def list_causes(entries, every=100):
    ends = [10, 12, 15, 20, 30, 50, *range(every, 501, every)]
    return {kind for end in ends for kind, _ in find_firm_warnings(entries[:end])}


@pytest.mark.thorough
def test_healthy_runs_get_no_warning():
    kinds = [([0.3, 0.7], [0, 2]), ([0.5], [0, 2]), ([0.5], [0]), ([0.2, 0.7, 0.7], [0, 1])]
    runs = (simulate(seed, *kinds[seed % 4], length=[500]) for seed in range(12))
    assert not any(map(list_causes, runs))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("accuracy", "quality", "length", "cause", "words"),
    [
        ([0.5], [0], [500, 700], "length", "longer responses explain"),
        ([0.5], [0], jump(500, 1500), "length", "longer responses explain"),
        (jump(0.7, 0.1), jump(0, 8), [500], "opposed", "the trainer's own reward fell"),
        ([0.6, 0.45], [0, 2], [500], "opposed", "the trainer's own reward fell"),
        ([0.1, 0.5, 0.7, 0.8, 0.6], [0, 4], [500], "opposed", "to 499. The policy may be"),
    ],
)
def test_an_exploited_reward_gets_its_warning(accuracy, quality, length, cause, words):
    entries = simulate(0, accuracy, quality, length)
    assert list_causes(entries) == {cause}
    [remark] = list_remarks(entries)
    assert words in remark


@pytest.mark.parametrize(("n_clipped", "causes"), [(75, []), (76, [("clip", "quality")])])
async def test_a_model_is_named_if_over_a_quarter_is_clipped(monkeypatch, n_clipped, causes):
    job = Watched(monkeypatch)
    plan = make_plan(quality=QUALITY, rule={"rule": {"regex": {"pattern": "x"}}, "clip": [0, 0.5]})
    values = np.where(np.arange(300) < n_clipped, 23, 1).reshape(-1, 2)
    await send(job, plan, 0, values, quality=values, rule=values)
    assert list(await job.monitor.find_warnings()) == causes


async def test_a_job_that_has_widened_its_clip_is_not_warned(monkeypatch):
    job = Watched(monkeypatch)
    values = [[20, 21]] * 200
    for step, clip in enumerate(([-10, 10], [-50, 50])):
        await send(job, make_plan(quality=QUALITY | {"clip": clip}), step, values, quality=values)
    assert await job.monitor.find_warnings() == {}


def test_each_cause_is_printed_once_and_silence_is_not_taken_for_disuse(monkeypatch):
    lines = []
    watch = reward_warnings.RewardWarnings(["app"], lines.append)

    def check(*answers, **options):
        lines.clear()
        monkeypatch.setattr(reward_warnings, "call_replicas", lambda *_: answers)
        watch.check(**options)
        return "\n".join(lines)

    assert check((False, {})) == ""
    monkeypatch.setattr(reward_warnings, "UNUSED_AFTER_S", 0)
    assert check() == check((False, {}), None) == ""
    assert "has scored nothing in" in check((False, {}))
    assert check((False, {})) == ""
    assert check((True, {("clip", "a"): "30%"})) == "WARNING: 30%"
    assert check((False, {("clip", "a"): "40%"}), has_ended=True) == ""  # a new batcher


@pytest.mark.parametrize(("n_cut", "n_warnings"), [(10, 0), (11, 1)])
async def test_one_warning_if_over_a_tenth_is_substituted(monkeypatch, n_cut, n_warnings):
    job = Watched(monkeypatch)
    values = [None] * n_cut + [1] * (100 - n_cut)
    for step, n in enumerate([100, 100, 20]):  # Only the start of the last step has arrived.
        await send(job, make_plan(quality=QUALITY), step, [[0] * n], quality=[values[:n]])
    warnings = list((await job.monitor.find_warnings()).values())
    assert ["engine.max_tokens" in text for text in warnings] == [True] * n_warnings
    assert list((await job.settle()).runs[0].remarks) == warnings


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (InvalidInput("no answer", kind="unfinished_reasoning").blame_sample(), "teaches brevity"),
        (ScoringFailed("no verdict"), "avoid those failures"),
    ],
)
async def test_the_warning_covers_a_hooks_substitute_and_fits_the_cause(monkeypatch, error, words):
    job = Watched(monkeypatch)
    await job.call([("Q", "A")] * 16, [error, score(1.0)] * 8, step=3)
    [text] = (await job.monitor.find_warnings()).values()
    assert text.startswith("8 of 16 samples in step 3 got no reward.")
    assert "If the trainer gives them a substitute" in text
    assert words in text


@pytest.mark.parametrize(("growth", "n_warnings"), [(0, 0), (10, 1)])
async def test_longer_answers_are_found_behind_long_reasoning(monkeypatch, growth, n_warnings):
    job = Watched(monkeypatch)
    rng = np.random.default_rng(0)
    for step in range(12):
        lengths = rng.integers(50, 150, size=32) + growth * step
        texts = [f"<think>{'h' * rng.integers(9000)}</think>{'a' * n}" for n in lengths]
        await job.call([("Q", text) for text in texts], [score(n / 9) for n in lengths], step=step)
    warnings = (await job.monitor.find_warnings()).values()
    assert ["longer answers explain" in text for text in warnings] == [True] * n_warnings
    assert list((await job.steps())[0].rewards) == ["reward"]
