"""The reference's commands that hand a stage's responses to TRL's own scripts. See also
with_vllm/check_recipes.py, which runs the command that generates them."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file
from support.groups import read_lines, write_lines
from support.launches import cpu_as_gpu, write_launch_file

from cluster.config.loader import parse_config, read_yaml
from cluster.rlhf.config import DpoRun, RaftRun
from cluster.rlhf.iterative.launch import check_launch
from cluster.rlhf.policy import Policy

OPS = Path(__file__).resolve().parents[2] / "ops"
RESPONSES = [
    {"prompt": [{"role": "user", "content": f"What is {n} + 1?"}], "responses": [f"{n + 1}", "No."]}
    for n in range(8)
]


@pytest.mark.parametrize("name", ["online_dpo", "raft_8b"])
def test_the_recipes_can_be_launched_with_the_packaged_fsdp_file(name, monkeypatch):
    monkeypatch.chdir(OPS.parent / "cluster/assets/configs")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    is_dpo = name == "online_dpo"
    config = parse_config(DpoRun if is_dpo else RaftRun, read_yaml(OPS / f"examples/{name}.yaml"))
    check_launch(config.trainer, (config.dpo.dpo if is_dpo else config.raft.sft).batch, "auto")


@pytest.mark.ray
def test_trls_scripts_train_on_the_output_of_pairs_and_select(tmp_path, small_policy, lone_env):
    page = (OPS / "docs/reference/training-commands.md").read_text()
    block = re.search(r"(?s)```sh\npython generate.py [^\n]*\n(.*?)```", page)[1]
    folder = shutil.copytree(OPS / "examples/hand_over", tmp_path / "stage")
    write_lines(folder / "responses.jsonl", RESPONSES)
    write_launch_file(folder / "fsdp.yaml")
    for name in ("dpo", "sft"):
        settings = yaml.safe_load((folder / f"{name}.yaml").read_text())
        settings |= {"output_dir": name, "bf16": False, "gradient_accumulation_steps": 2}
        (folder / f"{name}.yaml").write_text(yaml.safe_dump(settings | {"warmup_steps": 0}))
    env = lone_env | cpu_as_gpu(tmp_path / "launch.log")
    env |= {"POLICY": str(small_policy), "REWARD_MODEL": "tiny"}
    env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
    subprocess.run(["bash", "-euc", block], cwd=folder, env=env, check=True)

    assert len(read_lines(folder / "pairs.jsonl")) == len(read_lines(folder / "best.jsonl")) == 8
    before = load_file(small_policy / "model.safetensors")["lm_head.weight"]
    for name in ("dpo", "sft"):
        change = Policy.load(str(folder / name)).module.lm_head.weight - before
        assert 0 < change.abs().max() < 1e-3
