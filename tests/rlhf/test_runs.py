"""The folder of a run: who may write to it, what it may go on with, its checkpoints and its log."""

import dataclasses
import importlib
import json
import os
from types import SimpleNamespace
from typing import ClassVar

import pytest
from support.groups import write_lines

from cluster.config import TransformConfig
from cluster.data.input_files import find_input
from cluster.errors import ConfigError
from cluster.rlhf import runs
from cluster.rlhf.runs import NAME, Checkpoints, claim, open_run


def test_a_folder_is_held_by_one_run_at_a_time(tmp_path):
    with (
        open_run(str(tmp_path)),
        pytest.raises(ConfigError, match=f"is being written by process {os.getpid()} on "),
        open_run(str(tmp_path)),
    ):
        pass
    with open_run(str(tmp_path)) as run:
        assert run.folder == tmp_path


@dataclasses.dataclass(frozen=True)
class Settings:
    """Today's: `lr` was called `rate`, `added` and `inner` are new, and `gone` has gone."""

    renamed: ClassVar = {"rate": "lr"}

    lr: float = 0.5
    steps: int = 9
    added: int = 7
    inner: dict[str, int] = dataclasses.field(default_factory=lambda: {"n": 8})
    transforms: tuple[TransformConfig, ...] = ()


STORED = {"rate": 0.5, "steps": 3, "gone": 1, "version": "0.1.0", "transforms": []}
CLIP = TransformConfig("clip", {"low": -1})


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        (Settings(), None),
        (Settings(lr=0.1), r"another lr \(0.5, now 0.1\); give the same again"),
        (Settings(added=1), r"added \(7, now 1\)"),
        (Settings(inner={"n": 2}), r"inner \({\"n\": 8}, now {\"n\": 2}\)"),
        (Settings(transforms=(CLIP,)), r"transforms \(\[\], now"),
    ],
)
def test_a_run_of_an_earlier_release_goes_on_with_the_same_settings(tmp_path, settings, told):
    (tmp_path / NAME).write_text(json.dumps(STORED))
    if told is None:
        claim(tmp_path, {}, settings=settings, free=("steps",))
        claim(tmp_path, {}, settings=settings)  # as this release wrote it
        return
    with pytest.raises(ConfigError, match=told):
        claim(tmp_path, {}, settings=settings, free=("steps",))


def reward(model, revision):
    return {"reward": {"model": model, "revision": revision}, "policy": [model, revision]}


@pytest.mark.parametrize(
    ("before", "now", "told"),
    [
        ({"data": ["0" * 16, "1" * 16]}, {"data": ["0" * 16, "2" * 16]}, "evaluation prompts .its"),
        ({"steps": [CLIP]}, {"steps": [TransformConfig("clip", {"low": -1, "high": 1})]}, "param"),
        (reward("a", "local-1"), reward("b", "local-1"), None),  # the same files elsewhere
        (reward("a", "local-1"), reward("a", "local-2"), "reward.revision"),
        (reward("org/a", "main"), reward("org/b", "main"), "reward.model"),
    ],
)
def test_a_run_goes_on_with_the_same_inputs_and_models(tmp_path, before, now, told):
    claim(tmp_path, before)
    if told is None:
        claim(tmp_path, now)
        return
    with pytest.raises(ConfigError, match=told):
        claim(tmp_path, now)


def test_an_input_is_known_by_its_content(tmp_path, monkeypatch):
    path, run = write_lines(tmp_path / "a.jsonl", [{"prompt": "Hi"}]), tmp_path / "run"
    before = find_input(path).digest
    claim(run, {"data": before})
    os.utime(path, (1, 1))
    monkeypatch.chdir(tmp_path)
    claim(run, {"data": find_input("./a.jsonl").digest})
    write_lines(path, [{"prompt": "Ho"}])
    with pytest.raises(ConfigError, match=r"data \(its content differs\)"):
        claim(run, {"data": find_input(path).digest})
    (run / NAME).write_text(json.dumps({"data": before.stamps}))  # as release 0.1 did
    with pytest.raises(ConfigError, match="by which release"):
        claim(run, {"data": find_input(path).digest})
    claim(run, {"data": before})


def test_of_a_large_input_its_size_and_blocks_of_it_count(tmp_path, monkeypatch):
    monkeypatch.setattr("cluster.data.input_files.READ", 2**19)
    path, n = tmp_path / "large.jsonl", 2**20
    digests = set()
    for data in (b"a" * n, b"a" * (n + 1), b"a" * (n - 1) + b"b", b"b" + b"a" * (n - 1)):
        path.write_bytes(data)
        digests.add(find_input(path).digest.content)
    assert len(digests) == 4


def test_the_newest_checkpoints_stay_and_one_that_is_not_whole_is_none(tmp_path):
    def save(folder):
        (folder / "weights").touch()

    def broken(folder):
        save(folder)
        raise OSError("disk full")

    kept = Checkpoints(tmp_path / "checkpoints", keep=2)
    assert kept.newest() == 0
    for step in (3, 6, 9):
        kept.write(step, save)
    with pytest.raises(OSError, match="disk full"):
        kept.write(12, broken)
    assert kept.steps() == [6, 9]
    kept.write(12, save)
    assert kept.steps() == [9, 12]


def test_every_process_writes_its_part_of_a_checkpoint_before_the_main_one_names_it(tmp_path):
    waited = []
    main, other = (
        Checkpoints(tmp_path, keep=1, main=main, wait=lambda: waited.append(other.steps()))
        for main in (True, False)
    )
    main.write(5, lambda _: other.write(5, lambda folder: (folder / "part").write_text("o")))
    assert (main.path(5) / "part").read_text() == "o"
    assert waited == [[]] * 4


def scalars(folder, name):
    reader = importlib.import_module("tensorboard.backend.event_processing.event_accumulator")
    read = reader.EventAccumulator(str(folder))
    read.Reload()
    return {event.step: event.value for event in read.Scalars(name)}


def test_the_log_and_the_trackers_forget_the_steps_that_are_repeated(tmp_path):
    pytest.importorskip("tensorboard")
    for done, losses in ((0, {1: 1.0, 2: 0.5, 3: 0.25}), (1, {2: 7.0})):
        with (
            open_run(str(tmp_path), ["tensorboard"]) as run,
            run.log({"lr": 0.1, "loss": {"clip": None}}, done) as log,
        ):
            for step, loss in losses.items():
                log.add({"step": step, "evaluation": {"loss": loss}})
        with log.path.open("a") as out:
            out.write('{"step": 4')  # a run that was killed
    assert [row["step"] for row in log.rows()] == [1, 2]
    assert scalars(tmp_path / "tensorboard", "evaluation/loss") == {1: 1.0, 2: 7.0}


@pytest.mark.slow
def test_wandb_writes_into_the_folder_and_nowhere_else(tmp_path, monkeypatch):
    pytest.importorskip("wandb")
    monkeypatch.delenv("WANDB_MODE", raising=False)
    folder = tmp_path / "50% #1: a?"  # no name of a project
    with open_run(str(folder), ["wandb"]) as run, run.log({"lr": 0.1}, 0) as log:
        log.add({"step": 1, "loss": 1.0})
    assert list((folder / "wandb").glob("offline-run-*/*.wandb"))


def test_a_tracker_that_is_not_installed_names_the_extra(tmp_path, monkeypatch):
    monkeypatch.setattr(runs, "find_spec", lambda _: None)
    with pytest.raises(ConfigError, match=r"reward-cluster\[trackers\]"), open_run("x", ["wandb"]):
        pass


def test_the_wait_for_the_first_row_is_no_part_of_the_time_left(monkeypatch):
    clock, said = SimpleNamespace(now=0, monotonic=lambda: clock.now), []
    monkeypatch.setattr(runs, "time", clock)
    progress = runs.Progress(said.append, "row", 5)
    for clock.now in (600, 610):
        progress.add()
    assert said == ["row 2 of 5, 0:00:30 left"]
