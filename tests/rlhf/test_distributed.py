"""Training by two real processes, with whole or sharded weights, takes the steps of one."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file
from support.dying import PATIENCE_S
from support.groups import read_lines
from support.heads import FAMILIES, save_family
from support.preferences import write_pairs

from cluster.cli import main

pytestmark = pytest.mark.slow
LORA = {"lora": {"rank": 2, "base_dtype": "bfloat16"}, "max_steps": 1}
RUNS = {
    "whole": {"max_steps": None},
    "sharded, resumed": {"checkpoint_every": 2},
    "sharded, adapters in bfloat16": LORA | {"mixed_precision": "bf16", "forward_tokens": 1},
    "sharded, adapters and a head of two layers": LORA | {"model": "INF-ORM", "forward_tokens": 1},
    "sharded, not packed": {"numerics": "reference", "max_steps": 2},
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory, smallest_checkpoint, random_checkpoint):
    """With the config of each run, and what two processes have made of it."""
    folder = tmp_path_factory.mktemp("two")
    common = {
        "model": str(smallest_checkpoint),
        "train": write_pairs(folder / "train.jsonl", "train", 1),
        "evaluation_share": 0.1,
        "device": "cpu",
        "mixed_precision": "no",
        "dtype": "float32",
        "pairs_per_step": 7,  # does not divide by two, and leaves a short last step
        "forward_tokens": 100,
        "lr": 1e-3,
        "warmup_ratio": 0.0,
        "max_steps": 4,
        "evaluate_every": 3,
    }
    configs = {}
    for name, changes in RUNS.items():
        settings = common | changes | {"out": str(folder / name)}
        if family := FAMILIES.get(settings["model"]):
            settings["model"] = str(save_family(folder / "head", random_checkpoint, family))
        if "resumed" in name:
            configs[folder / f"{name}, begun.yaml"] = settings | {"max_steps": 2}
        configs[folder / f"{name}.yaml"] = settings
    for path, settings in configs.items():
        path.write_text(json.dumps(settings))
    command = [sys.executable, Path(__file__).with_name("two_processes.py"), *configs]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr[-6000:]
    assert "resumes after step 2" in done.stdout
    assert list(folder.glob("sharded, resumed/checkpoints/*/state/*fsdp*"))
    return folder


@pytest.mark.parametrize("name", RUNS)
def test_two_processes_take_the_steps_of_one(folder, tmp_path, monkeypatch, name):
    monkeypatch.setattr("cluster.rlhf.training.run.draw", lambda *_: None)
    done = CliRunner().invoke(main, ["train", str(folder / f"{name}.yaml"), "--out", str(tmp_path)])
    assert done.exit_code == 0, done.output
    outs, exact = (tmp_path, folder / name), "mixed_precision" not in RUNS[name]
    within = {"rel": 1e-3, "abs": 1e-5} if exact else {"rel": 0.03, "abs": 0.01}
    logs = [read_lines(out / "log.jsonl") for out in outs]
    for one, two in zip(*([row for row in log if "lr" in row] for log in logs), strict=True):
        for key in ("loss", "margin", "grad_norm", "lr"):
            assert one[key] == pytest.approx(two[key], **within), (key, one["step"])
    one, two = (log[-1]["evaluation"] for log in logs)
    assert (one["pairs"], one["loss"]) == pytest.approx((two["pairs"], two["loss"]), **within)
    saved = [load_file(out / "model.safetensors") for out in outs]
    torch.testing.assert_close(*saved, atol=2e-4 if exact else 0.05, rtol=0)


def test_accelerate_launches_the_command(folder, tmp_path):
    # `--cpu` would start one process, whatever their number.
    two = ["--multi_gpu", "--num_processes=2", "--main_process_port=0", "--module", "cluster"]
    command = [sys.executable, "-m", "accelerate.commands.launch", *two, "train"]
    subprocess.run([*command, folder / "whole.yaml", "--out", tmp_path], check=True)
    saved = [load_file(out / "model.safetensors") for out in (tmp_path, folder / "whole")]
    torch.testing.assert_close(*saved)
