"""`reward-cluster report` on folders that are whole, in use, resumed, damaged or large."""

import asyncio
import json
import re
import subprocess

import pytest
from click.testing import CliRunner
from support import client_only
from support.effects import QUALITY, make_plan, send
from support.runs import Watched

from cluster.cli import main


async def train(job, steps, **options):
    for step in steps:
        values = [[step / 100, 11, None], [1, 2, 3]]
        plan = make_plan(quality=QUALITY)
        await send(job, plan, step, [[0, 1, 0], [1, 1, 1]], quality=values, **options)
        await job.monitor.read_samples("", 0, 0)
    await job.stop()


@pytest.fixture
def job(monkeypatch, tmp_path):
    job = Watched(monkeypatch, tmp_path / "samples")
    asyncio.run(train(job, range(1, 5)))
    return job


def report(folder):
    done = CliRunner().invoke(main, ["report", str(folder)], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    page = (folder / "report.html").read_text()
    return done.output, json.loads(re.search(r'id="report">(.*?)</script>', page)[1])


async def test_the_report_has_the_consoles_figures_and_changes_no_file(job):
    before = {path: path.read_bytes() for path in job.folder.rglob("*") if path.is_file()}
    output, data = report(job.folder)
    assert "Job grpo: steps 1 to 4, 24 samples, 0 failed" in output
    assert "quality came from m@r1" in output
    assert re.search(r"quality .* 100.0% of 4 pairs +20.0% +4\n", output)
    assert data["runs"][0]["effects"] == (await job.monitor.report()).runs[0].effects
    assert {row["step"] for row in data["samples"]} == {1, 2, 3, 4}
    assert all(sorted(row["rewards"]) == [-0.2, 0.2] for row in data["samples"])
    assert before == {path: path.read_bytes() for path in before}


async def test_a_resumed_job_has_one_curve(job, monkeypatch):
    resumed = Watched(monkeypatch, job.folder)
    resumed.now += 1000
    await train(resumed, range(3, 7), attempt="second")
    output, data = report(job.folder)
    assert "Job grpo: steps 1 to 6, 36 samples" in output
    assert all(step["recording"] for run in data["runs"] for step in run["steps"])
    assert data["problems"] == []


@pytest.mark.parametrize(
    "damage", [b"", b"\0" * 9, b'{"job": "gr', b"[1]", b'{"rewards": ["x"]}', b"[" * 9999]
)
def test_a_damaged_file_costs_only_its_samples(job, damage):
    [file] = job.folder.glob("*/step-0000002-*")
    file.write_bytes(damage)
    output, data = report(job.folder)
    assert f"{file.name} is damaged" in output
    assert [bool(step["recording"]) for step in data["runs"][0]["steps"]] == [1, 0, 1, 1]


@pytest.mark.parametrize("is_missing", [False, True])
def test_without_a_history_the_curves_come_from_the_samples(job, is_missing):
    def list_means(data):
        return [step["rewards"]["reward"]["mean"] for step in data["runs"][0]["steps"]]

    _, whole = report(job.folder)
    [history] = job.folder.glob(".reward-cluster-history-*")
    history.write_bytes(history.read_bytes()[:200])
    if is_missing:
        history.unlink()
    output, data = report(job.folder)
    assert list_means(data) == pytest.approx(list_means(whole))
    assert "from samples" in output
    assert ("is damaged" in output) != is_missing


@pytest.mark.thorough
async def test_a_long_run_keeps_every_step_and_evenly_spaced_texts(monkeypatch, tmp_path):
    job = Watched(monkeypatch, tmp_path)
    await train(job, range(1, 201), text="😀" * 4000)
    _, data = report(job.folder)
    assert (job.folder / "report.html").stat().st_size < 5.5e6
    steps = data["runs"][0]["steps"]
    assert [step["first"] for step in steps] == list(range(1, 201))
    assert sum(step["n_samples"] for step in steps) == 1200
    assert all(any(step["recording"] for step in steps[i : i + 8]) for i in range(200))
    assert {1, 200} < {row["step"] for row in data["samples"]}


def test_a_wrong_folder_is_named(job, tmp_path):
    [run] = job.folder.glob("2*")
    cases = {tmp_path: "has no recording", run: "that contains it", run / "no": "does not exist"}
    for folder, words in cases.items():
        done = CliRunner().invoke(main, ["report", str(folder)])
        assert done.exit_code == 2
        assert words in done.output


@pytest.mark.thorough
def test_it_needs_only_the_client(job, tmp_path):
    python = client_only.create(tmp_path / "venv")
    words = [python, "-I", "-m", "cluster", "report", job.folder, "--out", "page.html"]
    subprocess.run(words, cwd=tmp_path, check=True)
    report(job.folder)
    assert (tmp_path / "page.html").read_text() == (job.folder / "report.html").read_text()
