"""RAFT and DPO with the reference's settings for large policies: `vllm serve` and LoRA."""

import json
import os
import re
from pathlib import Path

import pytest
import yaml
from support.policies import save_small_policy
from support.serve_command import COMMAND, Program
from trainers import reference
from trainers.runs import TIMEOUT_S

PAGE = Path(__file__).resolve().parents[2] / "ops/docs/reference/training-commands.md"
ON_A_CPU = " --enforce-eager --dtype float32 --max-model-len 128"
VARIABLES = {
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
}


@pytest.mark.parametrize("method", ["raft", "dpo"])
def test_each_policy_generates_in_a_server_of_its_own(method, tmp_path):
    save_small_policy(tmp_path / "policy", width=128)  # vLLM has no kernel for narrow heads.
    prompts = [f"Say {n}." for n in range(7)]
    for name, texts in {"train": [*prompts, "Too long. " * 60], "test": ["Hi", "Say yes."]}.items():
        lines = (json.dumps({"prompt": text}) for text in texts)
        (tmp_path / f"{name}.jsonl").write_text("\n".join(lines))
    config = yaml.safe_load(re.search(r"(?s)```yaml\n(generation:.*?)```", PAGE.read_text())[1])
    config["generation"]["command"] += ON_A_CPU
    config["trainer"]["processes"] = 1
    config |= {"out": "out", "policy": "policy", "prompts": "train.jsonl", "control": False}
    config |= {"evaluation": "test.jsonl", "evaluation_prompts": 2}
    config["reward"] = {"model": "tiny", "dtype": "float32"}
    config[method] = {"stages": 2, "prompts": 8, "sampling": {"n": 4, "max_new_tokens": 16}}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))

    programs = Path(os.environ["TEST_VLLM_PYTHON"]).parent
    env = os.environ | VARIABLES | {"PATH": f"{os.environ['PATH']}{os.pathsep}{programs}"}
    program = Program([*COMMAND, method, "config.yaml"], env, tmp_path / "command.log")
    try:
        assert program.wait(TIMEOUT_S) == 0, program.log
    finally:
        program.kill()

    log = next(tmp_path.rglob("run.log")).read_text()
    assert len(set(re.findall(r"starting a generation server for (\S+);", log))) == 3
    assert log.count("skipped 4 of 32 requests") == 2
    assert "WARNING: Cannot read" not in log
    files = list(tmp_path.rglob("stage-*/samples.jsonl"))
    assert len(files) == 2
    errors = []
    for line in "".join(map(Path.read_text, files)).splitlines():
        row = json.loads(line)
        for text, reward in zip(row["responses"], row["rewards"], strict=True):
            chat = [*row["prompt"], {"role": "assistant", "content": text}]
            errors.append(abs(reward - reference.score_chat(chat)))
    print(f"{len(errors)} rewards agree within {max(errors):.1e}")
    assert max(errors) <= 1e-4
