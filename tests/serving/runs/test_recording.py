"""Recorded samples: which are kept, their format, the size limit, faults and access."""

import errno
import json
import os
import shutil
import threading

import numpy as np
import pytest
from click.testing import CliRunner
from fastapi.testclient import TestClient
from support.runs import Watched, score

from cluster.cli import main
from cluster.config import EngineConfig
from cluster.data.sample import Sample
from cluster.engine.offline import OfflineScorer
from cluster.errors import TooLong
from cluster.serving.runs import groups
from cluster.types import ChatWithTools, Score


@pytest.fixture
def job(monkeypatch, tmp_path):
    return Watched(monkeypatch, tmp_path / "recording", max_mib=1)


def said(role, content, **more):
    return {"role": role, "content": content, **more}


async def test_the_extreme_failed_and_some_random_groups_are_kept_whole(job):
    rng = np.random.default_rng(0)
    rewards = rng.normal(size=(100, 3))

    for i in rng.permutation(300):
        g, k = divmod(i, 3)
        result = TooLong("too long") if i == 7 else score(rewards[g, k], brief=float(k))
        await job.call([(f"{g}", f"{k}")], [result], 0.01, step=5, fields=[{"answer": g}])

    rows = await job.rows()
    kept = {
        why: {int(row["prompt"][0]["content"]) for row in rows if why in row["kept"]}
        for why in ("best", "worst", "failed", "random")
    }
    rewards[2, 1] = np.nan
    assert kept["best"] == set(np.argsort(np.nanmax(rewards, 1))[-4:])
    assert kept["worst"] == set(np.argsort(np.nanmin(rewards, 1))[:4])
    assert kept["failed"] == {2}
    assert len(kept["random"]) == 8

    for row in rows:
        g = int(row["prompt"][0]["content"])
        ks = [int(r[0]["content"]) for r in row["responses"]]
        assert sorted(ks) == [0, 1, 2]
        assert row["step"] == 5
        assert row["fields"] == [{"answer": g}] * 3
        np.testing.assert_array_equal(np.array(row["rewards"], float), rewards[g, ks])
        parts = [each and each["brief"]["value"] for each in row["reward_components"]]
        assert parts == [None if (g, k) == (2, 1) else k for k in ks]
        assert [e["code"] for e in row.get("reward_errors", ())] == ["too_long"] * (g == 2)


async def test_token_ids_and_evaluation_are_recorded(job):
    await job.call([[5, 6, 7], np.array([5, 6, 8])], [score(0.0)] * 2, step=1, groups=[0, 0])
    await job.call([("Q", "A")], [score(1.0)], step=1, phase="eval")
    ids, evaluated = await job.rows()
    assert ids["responses"] == [[5, 6, 7], [5, 6, 8]]
    assert evaluated["phase"] == "eval"
    assert evaluated["run"] == (await job.settle()).evaluations[0].steps[0].recording != ids["run"]


async def test_steps_are_served_from_a_folder_without_a_history(job, monkeypatch, tmp_path):
    await job.call([("Q", "A")], [score(1.0)], step=1)
    [row] = await job.rows()
    shutil.copytree(job.folder / row["run"], tmp_path / "copy" / row["run"])

    other = Watched(monkeypatch, tmp_path / "copy")

    assert json.loads(await other.monitor.read_samples(row["run"], 1, 1)) == row


async def test_a_step_with_more_text_than_is_held_keeps_its_best(job, monkeypatch):
    monkeypatch.setattr(groups, "MAX_HELD_BYTES", 50_000)
    for i in np.random.default_rng(0).permutation(200):
        await job.call([(f"{i}", "x" * 1000)], [score(float(i))], 0.01, step=0)
    best = [row["rewards"][0] for row in await job.rows() if "best" in row["kept"]]
    assert sorted(best) == [196, 197, 198, 199]


GO = said("user", "Go")
CALL = {"type": "function", "function": {"name": "f", "arguments": "{}"}}
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}}]
CHATML = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n"
LLAMA = (
    "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\nHi<|eot_id|>"
    "<|start_header_id|>assistant<|end_header_id|>\n\n"
)
RESPONSES = [
    *("Hello.", "", "  spaces \n", "é 漢\u2028字 \x1b[2J", '[{"role": "user", "content": "x"}]'),
    *("\n\nHuman: Q\n\nAssistant: A", "<think>hm</think>Yes", "Done<|im_end|>", "nan", CHATML),
]
CONVERSATIONS = [
    *((prompt, text) for prompt in ("Q", CHATML, LLAMA) for text in RESPONSES),
    *([said("user", "Messages"), said("assistant", text)] for text in RESPONSES),
    *(prompt + text for prompt in (CHATML, LLAMA) for text in ("Whole.", " Whole.<|eot_id|>")),
    *([GO, said("assistant", text), GO, said("assistant", "B")] for text in "AC"),
    [said("user", "Q"), said("assistant", "A", reasoning_content="Why")],
    [GO, said("assistant", "", tool_calls=[CALL]), said("tool", "1"), said("assistant", "2")],
    ChatWithTools([said("user", "Q"), said("assistant", "A")], TOOLS),
    ChatWithTools(("Q", "A"), (), {"enable_thinking": False}),
]


@pytest.mark.thorough
@pytest.mark.parametrize("size", [1, 2, 10])
async def test_rescoring_with_the_same_model_gives_the_same_bits(job, tmp_path, size):
    scorer = OfflineScorer.load(EngineConfig(model="tiny", device="cpu"))
    n_scored = 0
    for step, start in enumerate(range(0, len(CONVERSATIONS), size)):
        samples = [Sample.of(each) for each in CONVERSATIONS[start : start + size]]
        results = scorer.score(samples)
        n_scored += sum(isinstance(result, Score) for result in results)
        await job.call(samples, results, step=step, groups=[0] * len(samples))
    await job.settle()

    out = tmp_path / "again.jsonl"
    words = ["rescore", str(job.folder), str(out), "--model", "tiny", "--device", "cpu"]
    printed = CliRunner().invoke(main, words).output

    rows = [json.loads(line) for line in out.read_bytes().splitlines()]
    assert [row for row in rows if row.get("other_rewards") != row["rewards"]] == []
    assert n_scored > 40
    assert f"{n_scored} of {n_scored} responses got the same reward" in printed


@pytest.mark.slow
async def test_the_folder_stays_within_its_size_and_spans_the_run(job):
    job.folder.mkdir()
    mine = job.folder / "notes.jsonl"
    mine.write_text("")
    for step in range(300):
        await job.call([("Q", "x" * 20_000)], [score(0.0)], step=step)
        await job.settle()
        assert sum(file.stat().st_size for file in job.folder.glob("*/*")) <= 2**20
    steps = [row["step"] for row in await job.rows()]
    assert steps[0] == 0
    assert steps[-1] == 299
    assert mine.exists() is True
    assert max(np.diff(steps)) <= 16


async def test_the_size_limit_deletes_only_what_a_service_wrote(job, monkeypatch, tmp_path):
    launch = {"step": 0, "job_name": "run", "after_s": 60}
    for name in ("copied", "linked", "released"):
        await job.call([("Q", "é" * 100_000)], [score(0.0)], attempt=name, **launch)
    await job.stop()
    copied, linked, released = sorted(job.folder.glob("*/*.jsonl"))
    released.write_text(released.read_text().replace(f', "file": "{released.name}"', ""))
    linked.parent.symlink_to(linked.parent.rename(tmp_path / "archive"))
    shutil.copytree(released.parent, f"{released.parent}-20261227")
    shutil.copy(copied, copied.with_name("step-0000000-20261227.jsonl"))
    users = {*job.folder.glob("*/*.jsonl"), linked} - {copied, released}
    successor = Watched(monkeypatch, job.folder, max_mib=1)
    successor.now = job.now
    for i in range(20):
        await successor.call([("Q", "x" * 100_000)], [score(0.0)], attempt=f"{i}", **launch)
    await successor.settle()
    assert [path.exists() for path in (copied, released, *users)] == [False] * 2 + [True] * 3


@pytest.mark.parametrize("names", [("first", "second"), ("", "")])
async def test_the_size_limit_deletes_nothing_of_another_job(job, names):
    async def train(**options):
        for step in range(12):
            await job.call([("Q", "x" * 200_000)], [score(0.0)], step=step, **options)
        await job.stop()
        return set(job.folder.glob("*/*.jsonl"))

    of_first = await train(job_name=names[0], attempt="a")
    of_both = await train(job_name=names[1], attempt="b")
    assert of_first < of_both
    assert len(of_both) == 2 * len(of_first) == 10
    assert 0.9 < (await job.settle()).recording.mib <= 1


@pytest.mark.parametrize("exists", [False, True])
async def test_only_the_owner_can_read_what_is_created(job, exists):
    if exists:
        job.folder.mkdir()
        job.folder.chmod(0o755)
    await job.call([("Q", "A")], [score(0.0)], step=0, sample_ids=[1])
    await job.stop()
    modes = sorted(path.stat().st_mode & 0o777 for path in job.folder.rglob("*"))
    assert modes == [0o600] * 4 + [0o700]
    assert job.folder.stat().st_mode & 0o777 == (0o755 if exists else 0o700)


async def test_a_full_disk_is_reported_and_recording_resumes(job, monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        await job.call([("Q", "lost")], [score(0.0)], step=0)
        assert "No space left on device" in (await job.settle()).recording.error
    await job.call([("Q", "kept")], [score(0.0)], step=1)
    report = await job.settle()
    assert report.recording.error == ""
    assert [bool(step.recording) for step in report.runs[0].steps] == [False, True]
    assert len([path for path in job.folder.glob("*/*") if path.is_file()]) == 1


@pytest.mark.thorough
async def test_a_disk_that_hangs_holds_up_no_report(job, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _: released.wait())
    try:
        for step in range(400):
            await job.call([("Q", "x" * 200_000)], [score(0.0)], step=step)
        report = await job.monitor.report()
    finally:
        released.set()
    assert "too slow" in report.recording.error
    assert report.runs[0].steps[-1].last == 399
    await job.settle()


async def test_a_crash_loses_only_the_last_step_and_nothing_is_overwritten(job, monkeypatch):
    for step in range(6):
        await job.call([("Q", "before")], [score(0.0)], 0.1, step=step)
    await job.monitor.read_samples("", 0, 0)
    successor = Watched(monkeypatch, job.folder, job.store)
    assert [row["step"] for row in await successor.rows()] == [0, 1, 2, 3, 4]
    await successor.call([("Q", "after")], [score(0.0)], after_s=60, step=0)
    assert sorted(row["step"] for row in await successor.rows()) == [0, 0, 1, 2, 3, 4]


async def test_a_second_batcher_takes_over_the_files_of_the_first(job, monkeypatch):
    second = Watched(monkeypatch, job.folder, job.store, max_mib=1)
    await second.settle()
    for batcher, steps in ((job, range(8)), (second, range(8, 16))):
        batcher.use_clock(monkeypatch)
        for step in steps:
            await batcher.call([("Q", "x" * 100_000)], [score(0.0)], after_s=step, step=step)
            if step == 0:
                await batcher.wait_until_saved()
            await batcher.settle()
    assert sum(file.stat().st_size for file in job.folder.glob("*/*")) <= 2**20
    first = (await second.steps())[0]
    assert json.loads(await second.monitor.read_samples(first.recording, 0, 0))["step"] == 0


@pytest.mark.parametrize("name", ["../../up", "/tmp/x", ".", "a" * 128, ""])
async def test_a_job_name_chooses_no_path(job, tmp_path, name):
    await job.call([("Q", "A")], [score(0.0)], step=0, job_name=name)
    [step] = await job.steps()
    [file] = tmp_path.rglob("*.jsonl")
    assert file.parent == job.folder / step.recording
    assert json.loads(await job.monitor.read_samples(step.recording, 0, 0))["job"] == name
    assert await job.monitor.read_samples(f"../recording/{step.recording}", 0, 0) == b""


@pytest.mark.parametrize(
    ("settings", "key", "status"),
    [
        ({}, None, 200),
        ({"keys": "k"}, None, 401),
        ({"keys": "k", "open_to_network": True}, "k", 200),
        ({"open_to_network": True}, "anything", 401),
    ],
)
def test_samples_are_served_only_with_a_key_or_locally(http_app, scorer, settings, key, status):
    scorer.recorded = {("run", 3, 3): b'{"responses": ["<script>"]}\n'}
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    client = TestClient(http_app(**settings), "http://localhost", headers=headers)
    response = client.get("/v1/samples?recording=run&first=3")
    assert response.status_code == status
    if status == 200:
        assert response.content == scorer.recorded["run", 3, 3]
        assert response.headers["content-type"] == "application/x-ndjson"
        assert response.headers["x-content-type-options"] == "nosniff"
        assert "no samples from step" in client.get("/v1/samples?recording=run&first=x").text
