"""In a new process, one thread's imports do not break the calls of another."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("first_calls.py")
pytestmark = pytest.mark.slow


def run(*arguments):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    return json.loads(next(line for line in done.stdout.splitlines() if line.startswith("[")))


@pytest.mark.parametrize("hook", ["verl", "verl_manager", "slime", "trl", "ms_swift", "verifiers"])
def test_a_hook_scores_while_another_thread_imports_ray(url, reward, hook):
    assert run(SCRIPT, hook) == [reward(("Hi", "Yes"))]


@pytest.mark.ray
@pytest.mark.parametrize("hook", ["verl", "slime"])
def test_calls_may_arrive_while_the_first_joins_ray(plain_app, ray_cluster, monkeypatch, hook):
    from cluster import RewardService

    monkeypatch.setenv("RAY_ADDRESS", ray_cluster.address)
    with RewardService(plain_app) as service:
        assert run(SCRIPT, hook, plain_app) == [service.score([("Hi", "Yes")])[0].reward]


FINDS_TORCH = """
import importlib.util, json, sys
from concurrent.futures import ThreadPoolExecutor
from cluster.encoding.tokenizer import import_transformers_without_torch

def look(event, args):
    if event == "import" and args[0] == "transformers":
        found.append(bool(ThreadPoolExecutor().submit(importlib.util.find_spec, "torch").result()))

found = []
sys.addaudithook(look)
import_transformers_without_torch()
from transformers import AutoTokenizer
print(json.dumps([found[0], "torch" in sys.modules]))
"""


def test_torch_is_hidden_from_transformers_but_not_from_other_threads():
    assert run("-c", FINDS_TORCH) == [True, False]
