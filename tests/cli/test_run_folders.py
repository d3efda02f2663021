"""A run folder keeps the records of the command that made it, and the modes of its files."""

import json
import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from support.groups import write_lines

from cluster import EngineConfig
from cluster.cli import main
from cluster.offline import annotate
from cluster.rlhf.training.run import write_model

RELEASED = Path(__file__).parents[1] / "release" / "0.1.0"
COMMANDS = {
    "train": "train --max-steps 1 --device cpu --model tiny --train pairs.jsonl",
    "preset": "train --preset tiny --texts pairs.jsonl",
    "evaluate": "evaluate pairs pairs.jsonl --model tiny",
    "ppo": "ppo",
    "raft": "raft",
    "dpo": "dpo",
}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_lines(Path("pairs.jsonl"), [{"prompt": "Hi", "chosen": "a", "rejected": "b"}])
    before = os.umask(0o027)
    yield
    os.umask(before)


def read_all(folder):
    paths = [path for path in Path(folder).rglob("*") if path.name != "run.log"]
    return {path: path.is_file() and path.read_bytes() for path in paths}


def mode_of(path):
    return Path(path).stat().st_mode & 0o777


@pytest.mark.parametrize(
    ("first", "others"),
    [
        ("train", "evaluate preset ppo raft dpo"),
        ("evaluate", "train preset ppo"),
        ("raft", "train preset ppo dpo"),
        ("ppo", "evaluate train preset raft dpo"),
    ],
)
def test_the_folder_of_another_command_is_refused(first, others):
    if first == "ppo":
        Path("run").mkdir()
        Path("run/made_from.json").write_text(json.dumps({"prompts_digest": "0" * 16}))
    else:
        shutil.copytree(RELEASED / first, "run")
    before = read_all("run")
    for other in others.split():
        done = CliRunner().invoke(main, f"{COMMANDS[other]} --out run")
        assert f"holds a run of `{first}`" in done.stderr, other
        assert read_all("run") == before


@pytest.mark.thorough
@pytest.mark.parametrize(("first", "folder"), [("train", "run/tiny"), ("raft", "run")])
def test_an_evaluation_may_be_beside_a_run(first, folder):
    shutil.copytree(RELEASED / first, folder)
    before = read_all(folder)
    done = CliRunner().invoke(main, f"{COMMANDS['evaluate']} --out run")
    assert done.exit_code == 0, done.output
    assert read_all(folder).items() >= before.items()


def test_a_models_files_follow_the_umask_and_keep_their_modes():
    def save(folder):
        (folder / "config.json").touch()
        (folder / "model.safetensors").touch(0o600)

    write_model(Path("run"), save)
    assert mode_of("run/config.json") == mode_of("run/model.safetensors") == 0o640
    Path("run/model.safetensors").chmod(0o600)
    write_model(Path("run"), save)
    assert mode_of("run/model.safetensors") == 0o600


def test_only_the_owner_can_read_the_shards_of_annotate(monkeypatch):
    monkeypatch.setattr(annotate, "_ray_session", Mock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        annotate.annotate_file("pairs.jsonl", Path("out"), EngineConfig(model="tiny"))
    assert mode_of("out.parts") == 0o700
