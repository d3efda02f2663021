"""A step of long samples crosses a limited link under `run`, while the weights change."""

import json
import os
import runpy
import sys
import time
import zlib
from pathlib import Path

import numpy as np
import pytest
import yaml
from support import serve_command
from support.judge_server import judge_server, said
from trainers.service import REPOSITORY

N_SAMPLES = 4096
N_TOKENS = 6000
DATA = REPOSITORY.parent / "shared/data"
TRAINER = Path(__file__).with_name("long_step_trainer.py")


def rate(response):
    return 1 + zlib.crc32(response.encode()) % 10


def reply(asked):
    rating = rate(asked["messages"][-1]["content"])
    asked.clear()  # The server would keep every long prompt.
    time.sleep(rating / 10)
    return said(f"Score: {rating}")


def compute_total(tokenizer, chat):
    """A simulated GPU's reward is a checksum of the revision and the token ids."""
    ids = np.array(tokenizer.apply_chat_template(chat)["input_ids"], np.int32)
    checksum = zlib.crc32(ids.tobytes(), zlib.crc32(b"updated"))
    return checksum / 2**29 - 4 + rate(chat[-1]["content"])


def test_one_call_and_single_futures_get_the_totals_of_the_new_weights(
    tmp_path, lone_env, monkeypatch
):
    monkeypatch.setattr(serve_command, "TEST_TIMEOUT_S", 1000)
    if not DATA.exists():
        pytest.skip(f"LLMBar and Llama 3's vocabulary are not at {DATA}")
    workload = runpy.run_path(str(REPOSITORY / "ops/model_check/step_workload.py"))
    tokenizer = workload["save_model"](DATA / "llama3/tokenizer.model", tmp_path / "model")
    sentences = workload["read_sentences"](DATA / "llmbar")
    step = workload["make_step"](tokenizer, sentences, N_SAMPLES, N_TOKENS, seed=0)
    chats = [rollout.chat for rollout in step]
    (tmp_path / "chats.json").write_text(json.dumps(chats, ensure_ascii=False))

    with judge_server() as judge:
        judge.replies = [reply]
        style = {"url": judge.url, "prompt": "{{ response }}", "cache": 0}
        style["detect_truncation"] = False  # The mock does not count tokens.
        config = {
            "engine": {"model": str(tmp_path / "model"), "device": "cpu"},
            "replica": {"backend": "sleep", "fake_gpu": {"flops": 3e15}},
            "rewards": {"quality": {"model": True}, "style": {"judge": style}},
        }
        (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
        path = os.pathsep.join([str(REPOSITORY / "tests"), lone_env.get("PYTHONPATH", "")])
        service = ["run", tmp_path / "config.yaml", "--num-replicas", 2]
        trainer = [sys.executable, TRAINER, tmp_path]
        done = serve_command.run([*service, "--", *trainer], lone_env | {"PYTHONPATH": path})

    assert done.returncode == 0, done.stderr
    results = json.loads((tmp_path / "results.json").read_text())
    expected = [compute_total(tokenizer, chat) for chat in chats]
    for name in ("trl", "futures"):
        print(f"{name}: each sample was uploaded {results[name]['uploads']:.2f} times")
        assert results[name]["totals"] == pytest.approx(expected, abs=1e-9)
    assert results["trl"]["uploads"] > 1.03, "no request had finished before the update"
    assert results["n_samples"] == {"1": N_SAMPLES, "2": N_SAMPLES}
