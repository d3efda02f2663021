"""No command replaces one of its inputs, or a model that it did not write."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.checkpoints import edit_config
from support.groups import read_lines, write_lines

from cluster import EngineConfig
from cluster.cli import main
from cluster.errors import ConfigError, ModelRefused
from cluster.offline.annotate import annotate_file
from cluster.offline.second_opinion import rescore_file

SCORED = {"prompt": "Hi", "responses": ["a", "b"], "rewards": [2, 1]}
PAIR = {"prompt": "Hi", "chosen": "a", "rejected": "b"}
TRAIN = "train --max-steps 1 --device cpu --train"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in ("data", "run", "model", "old/checkpoints/step-000001", "samples/launch"):
        Path(folder).mkdir(parents=True)
    for name in ("data/0.jsonl", "data/1.jsonl", "x.rejects.jsonl", "x.log", "x.png"):
        write_lines(Path(name), [SCORED])
    for name in ("pairs.jsonl", "run/rejects.jsonl", "run/report.json", "samples/launch/1.jsonl"):
        write_lines(Path(name), [PAIR] * 64)
    for name in ("model/config.json", "model/model.safetensors", "samples/.reward-cluster-history"):
        Path(name).write_text("{}")
    Path("link").symlink_to("data/0.jsonl")
    Path("linked-folder").symlink_to("model")
    Path("linked-weights").symlink_to("model/model.safetensors")
    os.link("data/0.jsonl", "hard-link")


def read_all():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def assert_refused(command, cause):
    before = read_all()
    done = CliRunner().invoke(main, command)
    assert cause in done.stderr
    assert done.exit_code == 2
    after = {path: data for path, data in read_all().items() if path.name != "run.log"}
    assert after == before


@pytest.mark.parametrize(
    "command",
    [
        "select data data/1.jsonl",
        "select data link",
        "select link data/0.jsonl",
        "select data hard-link",
        "select x.rejects.jsonl x",
        "pairs 'data/*.jsonl' data/../data/1.jsonl",
        "pairs file://FOLDER/data data/1.jsonl",
        "pairs data x --rejects data/0.jsonl",
        "score data/0.jsonl --model tiny --out data/0.jsonl",
        "score data --model tiny --chat-template x.log --out x.log",
        "annotate data data/0.jsonl --model tiny",
        "annotate data y --model tiny --rejects link",
        "annotate data y --model tiny --histogram link",
        "annotate x.log x --model tiny",
        "rescore link data/0.jsonl --model tiny",
        "rescore data y --model tiny --plot link",
        "rescore x.png x --model tiny",
        "report samples --out samples/launch/1.jsonl",
        "report samples --out samples/.reward-cluster-history",
        "evaluate pairs run/report.json --model tiny --out run",
        "evaluate rewardbench pairs.jsonl --prior run/report.json --model tiny --out run",
        "bench engine --model tiny --texts pairs.jsonl --json pairs.jsonl",
        f"{TRAIN} run/rejects.jsonl --model tiny --out run",
        f"{TRAIN} pairs.jsonl --evaluation 'run/*.jsonl' --model tiny --out run",
        "raft --prompts run/rejects.jsonl --out run",
        "dpo --evaluation run/rejects.jsonl --out run",
        "ppo --prompts run/rejects.jsonl --out run",
    ],
)
def test_an_output_that_is_an_input_is_refused_before_any_work(tmp_path, command):
    assert_refused(command.replace("FOLDER", str(tmp_path)), "is the input file")


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("score data --model ./model --out model/config.json", "a file of the model in"),
        ("select data linked-weights", "a file of the model in"),
        ("gpu-check --out linked-folder/config.json", "a file of the model in"),
        ("bench training --curve linked-weights", "a file of the model in"),
        (f"{TRAIN} pairs.jsonl --model ./model --out linked-folder", "holds the starting model"),
        (f"{TRAIN} pairs.jsonl --model tiny --out model", "did not write (model/config.json)"),
        (f"{TRAIN} pairs.jsonl --model tiny --out old", "did not write (old/checkpoints/"),
        ("train --preset tiny --texts pairs.jsonl --out model", "did not write"),
        ("ppo --out old", "did not write (old/checkpoints/"),
    ],
)
def test_a_model_that_the_command_did_not_write_is_kept(command, cause):
    assert_refused(command, cause)


def test_an_evaluation_in_a_models_folder_does_not_make_it_a_training_run():
    Path("model/made_from.json").write_text(json.dumps({"suite": "pairs", "finished_step": 0}))
    assert_refused(f"{TRAIN} pairs.jsonl --model tiny --out model", "choose another output folder")


@pytest.mark.parametrize("write", [annotate_file, rescore_file])
def test_the_python_functions_refuse_too(write):
    with pytest.raises(ConfigError, match=r"link is the input file data/0\.jsonl"):
        write("data", Path("link"), EngineConfig(model="tiny"))


def test_annotate_claims_no_folder_for_a_refused_model(smallest_checkpoint, monkeypatch):
    monkeypatch.delattr("cluster.offline.annotate._ray_session")
    model = shutil.copytree(smallest_checkpoint, Path("merged"))
    edit_config(model, "tokenizer_config.json", pad_token="<|eot_id|>")
    with pytest.raises(ModelRefused, match="--pad-token"):
        annotate_file("data", Path("out"), EngineConfig(model="./merged", numerics="reference"))
    assert not Path("out.parts").exists()


@pytest.mark.parametrize(
    "command", ["pairs data y --rejects ./y", "annotate data y --model tiny --histogram y"]
)
def test_one_output_does_not_replace_another(command):
    assert_refused(command, "two outputs are the file")


def test_outputs_may_share_a_device():
    done = CliRunner().invoke(main, ["pairs", "data", os.devnull, "--rejects", os.devnull])
    assert done.exit_code == 0


@pytest.mark.parametrize("name", ["bad.jsonl", "bad.csv", "bad.parquet"])
def test_only_the_owner_can_read_new_rejects(name):
    write_lines(Path("data/2.jsonl"), [{"prompt": "private"}])
    CliRunner().invoke(main, ["select", "data", "y", "--rejects", name])
    assert Path(name).stat().st_mode & 0o777 == 0o600
    assert Path("y").stat().st_mode == Path("pairs.jsonl").stat().st_mode


def test_a_file_on_standard_input_is_an_input():
    command = [sys.executable, "-m", "cluster", "select", "-", "data/0.jsonl"]
    with Path("data/0.jsonl").open() as rows:
        done = subprocess.run(command, stdin=rows, capture_output=True, text=True, check=False)
    assert "is the input file" in done.stderr


@pytest.mark.parametrize("out", ["pairs.jsonl", "model/best.jsonl", "run/config.json", "data/_x"])
def test_any_other_output_is_replaced(out):
    Path(out).write_text("old")
    assert CliRunner().invoke(main, ["select", "data", out]).exit_code == 0
    assert len(read_lines(Path(out))) == 2


@pytest.mark.thorough
def test_a_run_inside_its_folder_of_data_continues(smallest_checkpoint, monkeypatch):
    monkeypatch.setattr("cluster.rlhf.training.run.draw", lambda *_: None)  # slower than the steps
    Path("pairs").mkdir()
    shutil.copy("pairs.jsonl", "pairs")
    command = f"{TRAIN} pairs --model {smallest_checkpoint} --out pairs/run"
    assert CliRunner().invoke(main, command).exit_code == 0
    assert "already finished" in CliRunner().invoke(main, command).output
