"""Run folders: the lock, the manifest that guards resuming, checkpoints and the step log."""

import dataclasses
import json
import os
from contextlib import nullcontext
from types import SimpleNamespace
from typing import ClassVar

import pytest
from support.groups import write_lines

from cluster.config import JudgeConfig, RewardConfig, TotalConfig, TransformConfig
from cluster.data.files.input_files import find_input
from cluster.errors import ConfigError
from cluster.evaluation.result_log import ResultLog
from cluster.offline import runs
from cluster.offline.annotation_pool import Annotated
from cluster.offline.manifest import NAME, claim, read_first_version, read_manifest
from cluster.offline.runs import Checkpoints, open_run
from cluster.offline.scorers import list_mutable_plan_keys, plan_record
from cluster.offline.shards import Shards
from cluster.rewards.plan import RewardPlan
from cluster.rlhf.config import RaftConfig
from cluster.rlhf.iterative.stages import StageStore


def expect_error(message):
    return pytest.raises(ConfigError, match=message) if message else nullcontext()


def test_a_run_cannot_resume_with_episodes(tmp_path):
    def record(part):
        return plan_record(RewardPlan({"own": RewardConfig(judge=JudgeConfig(part=part))}, total))

    total = TotalConfig()
    claim(tmp_path, record("answer"))
    with expect_error("rewards.own.judge.part"):
        claim(tmp_path, record("episode"))


def test_a_run_resumes_with_a_functions_smaller_batches_or_other_gpus(tmp_path):
    def claim_with(**settings):
        plan = RewardPlan({"own": RewardConfig(call="a:b", **settings)}, TotalConfig())
        record = plan_record(plan)
        claim(tmp_path, record, free=list_mutable_plan_keys(record))

    claim_with(batch=256, gpus=0.25)
    claim_with(batch=64, gpus=1)
    with expect_error("rewards.own.weight"):
        claim_with(batch=64, gpus=1, weight=2)


def test_only_one_run_can_lock_a_folder(tmp_path):
    with (
        open_run(tmp_path),
        expect_error(f"written by process {os.getpid()} on "),
        open_run(tmp_path),
    ):
        pass


@dataclasses.dataclass(frozen=True)
class Settings:
    """Current settings: `lr` was `rate`, `added` and `inner` are new, and `gone` was removed."""

    renamed: ClassVar = {"rate": "lr"}

    lr: float = 0.5
    steps: int = 9
    added: int = 7
    inner: dict[str, int] = dataclasses.field(default_factory=lambda: {"n": 8})
    transforms: tuple[TransformConfig, ...] = ()


def test_a_run_in_a_newer_format_is_rejected_and_left_unchanged(tmp_path):
    claim(tmp_path, {"rate": 0.5})
    path = tmp_path / "made_from.json"
    manifest = json.loads(path.read_text())
    assert manifest["format_version"] == 1
    newer = json.dumps(manifest | {"format_version": 2, "version": "9.0.0"})
    path.write_text(newer)
    with pytest.raises(ConfigError, match=r"9\.0\.0 in format version 2.*upgrade reward-cluster"):
        claim(tmp_path, {"rate": 0.5})
    assert path.read_text() == newer


STORED = {"rate": 0.5, "steps": 3, "gone": 1, "version": "0.1.0", "transforms": []}
CLIP = TransformConfig("clip", {"low": -1})


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (Settings(), None),
        (Settings(lr=0.1), r"another lr \(0.5, now 0.1\).*; restore the original settings"),
        (Settings(added=1), r"added \(7, now 1\)"),
        (Settings(inner={"n": 2}), r"inner \({\"n\": 8}, now {\"n\": 2}\)"),
        (Settings(transforms=(CLIP,)), r"transforms \(\[\], now"),
    ],
)
def test_a_run_of_an_earlier_release_resumes_with_the_same_settings(tmp_path, settings, message):
    write_lines(tmp_path / NAME, [STORED])
    with expect_error(message):
        claim(tmp_path, {}, settings=settings, free=("steps",))
        claim(tmp_path, {}, settings=settings)  # as this release wrote it


def reward(model, revision):
    return {"reward": {"model": model, "revision": revision}, "policy": [model, revision]}


@pytest.mark.parametrize(
    ("before", "now", "message"),
    [
        ({"data": ["0" * 16, "1" * 16]}, {"data": ["0" * 16, "2" * 16]}, "evaluation prompts .its"),
        ({"steps": [CLIP]}, {"steps": [TransformConfig("clip", {"low": -1, "high": 1})]}, "param"),
        (reward("a", "local-1"), reward("b", "local-1"), None),  # the same files elsewhere
        (reward("a", "local-1"), reward("a", "local-2"), "reward.revision"),
        (reward("org/a", "main"), reward("org/b", "main"), "reward.model"),
        (reward("org/a", "unknown"), reward("org/a", "a" * 40), None),
        (reward("org/a", "v1+fp8"), reward("org/a", "a" * 40 + "+fp8"), None),
        ({"start": "main"}, {"start": "a" * 40}, None),
        (reward("org/a", "b" * 40), reward("org/a", "a" * 40), "reward.revision"),
        (reward("org/a", "unknown"), reward("org/b", "a" * 40), "reward.model"),
    ],
)
def test_a_run_resumes_only_with_the_same_inputs_and_models(tmp_path, before, now, message):
    claim(tmp_path, before)
    with expect_error(message):
        claim(tmp_path, now)


@pytest.mark.parametrize("size", [9, 2**20], ids=["read whole", "read in blocks"])
def test_an_input_is_identified_by_its_content(tmp_path, tmp_path_factory, monkeypatch, size):
    def data(text, folder=tmp_path):
        return {"data": find_input(write_lines(folder / "a.jsonl", [text])).digest}

    monkeypatch.setattr("cluster.data.files.input_files.MAX_HASHED_BYTES", 2**19)
    text = "a" * size
    first = data(text)
    claim(tmp_path, first)
    claim(tmp_path, data(text, tmp_path_factory.mktemp("moved")))
    for other in (text + "a", text[1:] + "b", "b" + text[1:]):
        with expect_error(r"data \(its content differs\)"):
            claim(tmp_path, data(other))
    write_lines(tmp_path / NAME, [{"data": first["data"].stamps}])  # as release 0.1 did
    with expect_error("its path, size or modification time differs"):
        claim(tmp_path, data("b"))
    claim(tmp_path, first)


def test_a_checkpoint_is_renamed_only_after_every_process_has_written(tmp_path):
    waited = []
    main, other = (
        Checkpoints(tmp_path, keep=1, main=main, wait=lambda: waited.append(other.steps()))
        for main in (True, False)
    )
    main.write(5, lambda _: other.write(5, lambda folder: (folder / "part").write_text("o")))
    assert (main.path(5) / "part").read_text() == "o"
    assert waited == [[]] * 4


def test_copies_of_checkpoints_are_not_deleted(tmp_path):
    copies = ["step-000001-best", "step-1"]
    for name in copies:
        (tmp_path / name).mkdir()
    for step in (1, 2):
        Checkpoints(tmp_path, keep=1).write(step, lambda _: None)
    assert {path.name for path in tmp_path.iterdir()} == {*copies, "step-000002"}


@pytest.mark.parametrize("others", [[], ["0001.jsonl"]])
def test_only_shards_are_deleted_from_their_folder(tmp_path, others):
    folder = tmp_path / "out.parts"
    with open_run(folder):
        for name in others:
            (folder / name).touch()
        for path in (folder / "scoring-version-2", folder):
            shards = Shards(path, {})
            shards.add([Annotated("{}\n", [1.0], [], False, 1)])
        shards.remove()
    assert [path.name for path in tmp_path.glob("*/*")] == others
    assert folder.exists() == bool(others)


def test_raft_keeps_the_manifest_of_another_command(tmp_path):
    claim(tmp_path, {"steps": 3})
    with expect_error("another command's run"):
        StageStore(tmp_path, {}, RaftConfig())
    for seed in (0, 1):  # Before the first stage, its own manifest binds nothing.
        StageStore(tmp_path / "raft", {}, RaftConfig(seed=seed))


def test_raft_tells_the_first_releases_runs_from_those_of_another_command(tmp_path):
    write_lines(tmp_path / NAME, [{"start": "local-1", "pairs": "0" * 16}])
    with expect_error("another command's run"):
        StageStore(tmp_path, {}, RaftConfig())
    write_lines(tmp_path / NAME, [{"policy": ["a", "local-1"], "data": ["0" * 16] * 2}])
    StageStore(tmp_path, {}, RaftConfig())


def test_the_folder_of_an_evaluation_does_not_pass_for_a_run_of_the_first_release(tmp_path):
    claim(tmp_path, {"suite": "pairs"})
    assert read_first_version(tmp_path, 7) == 7
    assert read_manifest(tmp_path)["default_bos"] == "tokenizer"


def test_a_backup_of_results_replaces_no_file(tmp_path):
    (tmp_path / "results.jsonl").write_text("{}\n")
    (tmp_path / "results.v1.jsonl").write_text("mine")
    ResultLog(tmp_path / "results.jsonl").restart(2)
    assert {path.read_text() for path in tmp_path.iterdir()} == {"mine", "{}\n"}


def test_the_log_and_the_trackers_discard_steps_that_are_repeated(tmp_path):
    reader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    for done, losses in ((0, {1: 1.0, 2: 0.5, 3: 0.25}), (1, {2: 7.0})):
        with open_run(tmp_path, ["tensorboard"]) as run, run.log({"a": {"b": None}}, done) as log:
            for step, loss in losses.items():
                log.add({"step": step, "evaluation": {"loss": loss}})
        log.path.write_text(log.path.read_text() + '{"step": 4')  # a run that was killed
    assert [row["step"] for row in log.rows()] == [1, 2]
    events = reader.EventAccumulator(str(tmp_path / "tensorboard")).Reload()
    assert {one.step: one.value for one in events.Scalars("evaluation/loss")} == {1: 1.0, 2: 7.0}


@pytest.mark.slow
def test_wandb_writes_into_the_folder_and_nowhere_else(tmp_path, monkeypatch):
    pytest.importorskip("wandb")
    monkeypatch.delenv("WANDB_MODE", raising=False)
    folder = tmp_path / "50% #1: a?"  # not a valid W&B project name
    with open_run(str(folder), ["wandb"]) as run, run.log({"lr": 0.1}, 0) as log:
        log.add({"step": 1, "loss": 1.0})
    assert list((folder / "wandb").glob("offline-run-*/*.wandb"))


def test_a_tracker_that_is_not_installed_names_the_extra(tmp_path, monkeypatch):
    monkeypatch.setattr("cluster.offline.trackers.find_spec", lambda _: None)
    with pytest.raises(ConfigError, match=r"\.\[trackers\]"), open_run("x", ["wandb"]):
        pass


def test_the_time_estimate_excludes_the_wait_for_the_first_row(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    lines = []
    monkeypatch.setattr(runs, "time", clock)
    progress = runs.Progress(lines.append, "row", 5)
    for clock.now in (600, 610):
        progress.add()
    assert lines == ["row 2 of 5, 0:00:30 left"]


def bundled(revision):
    return {"made_by": {"revision": revision}, "policy": ["model", revision]}


@pytest.mark.parametrize("version", ["0.1.0", "0.2.0"])
@pytest.mark.parametrize("stored", ["local-1a+fp8", "local-1a+adapter-2b+fp8"])
def test_an_earlier_run_may_lack_the_revision_of_a_bundled_adapter(tmp_path, version, stored):
    write_lines(tmp_path / NAME, [{"version": version, **bundled(stored)}])
    with pytest.raises(ConfigError, match="revision"):
        claim(tmp_path, bundled("local-9z+adapter-2b+fp8"))
    claim(tmp_path, bundled("local-1a+adapter-2b+fp8"))
    with pytest.raises(ConfigError, match="revision"):
        claim(tmp_path, bundled("local-1a+adapter-3c+fp8"))


def test_a_run_does_not_resume_after_an_adapter_was_added_to_the_model_folder(tmp_path):
    claim(tmp_path, bundled("local-1a+fp8"))
    with pytest.raises(ConfigError, match="revision"):
        claim(tmp_path, bundled("local-1a+adapter-2b+fp8"))
