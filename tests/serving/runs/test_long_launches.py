"""`report` has every step of a launch whose old steps the service has merged in memory."""

import pytest
from support.runs import Watched, score

from cluster.offline.report.content import read_report
from cluster.serving.runs import history, step_files

STEPS = range(1, 41)


@pytest.fixture
def job(monkeypatch, tmp_path):
    monkeypatch.setattr(history, "MAX_ENTRIES", 12)
    monkeypatch.setattr(history, "N_UNMERGED", 6)
    return Watched(monkeypatch, tmp_path)


async def send(job, steps, offset=0, **options):
    for step in steps:
        results = [score(offset + step - 1.0), score(offset + step + 1.0)]
        await job.call([("Q", "A")] * 2, results, step=step, job_name="run", **options)


async def report(job, kind="runs"):
    await job.stop()
    found = read_report(job.folder)
    assert found.problems == []
    runs = getattr(found, kind)
    return [{s.first: (s.n_samples, s.rewards["reward"].mean) for s in r.steps} for r in runs]


def curve(steps, offset=0, n=2):
    return {step: (n, pytest.approx(offset + step)) for step in steps}


@pytest.mark.parametrize("phase", ["train", "eval"])
async def test_the_report_has_the_figures_that_the_service_showed(job, phase):
    kind = "runs" if phase == "train" else "evaluations"
    shown = []
    for step in STEPS:
        for _ in range(2):  # The step is written after each call.
            await send(job, [step], phase=phase)
            [run] = getattr(await job.settle(), kind)
        shown.append(run.steps[-1])
    assert len(run.steps) == 12

    await job.stop()
    [run] = getattr(read_report(job.folder), kind)
    assert list(run.steps) == shown


async def test_a_late_sample_joins_its_merged_step(job):
    await send(job, [*STEPS, 2, 41], attempt="a")
    assert await report(job) == [curve([*STEPS, 41]) | curve([2], n=4)]


@pytest.mark.parametrize("attempt", ["a", "b"])
async def test_a_restart_replaces_only_the_merged_steps_that_it_repeats(job, attempt):
    await send(job, STEPS, attempt="a")
    await send(job, STEPS[2:], 100, attempt=attempt)
    assert await report(job) == [curve([1, 2]) | curve(STEPS[2:], 100), curve(STEPS[2:])]


async def test_a_launch_may_outlast_a_service_that_is_killed(job, monkeypatch):
    await send(job, STEPS[:20])
    await job.settle()
    job.monitor._saved.flush()  # What the service does every two seconds.
    successor = Watched(monkeypatch, job.folder)
    successor.now = job.now + 30
    await send(successor, STEPS[20:])
    assert await report(successor) == [curve(STEPS)]


async def test_a_damaged_line_leaves_its_neighbours_merged_and_loses_no_sample(job):
    await send(job, STEPS)
    await job.stop()
    [file] = job.folder.glob(f"{step_files.PREFIX}*")
    file.write_bytes(file.read_bytes()[9:])
    [found] = await report(job)
    assert 12 < len(found) < len(STEPS)
    assert sum(n for n, _ in found.values()) == 2 * len(STEPS)
