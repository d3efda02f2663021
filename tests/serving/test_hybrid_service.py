"""`serve run` serves the layer shapes of Qwen3.5-0.8B on two replicas."""

import json
import sys
from tempfile import TemporaryDirectory

import numpy as np
import pytest
import torch
from support.architectures import plain_rewards, save_random
from support.scoring import group, load_engine, rewards
from support.serve_command import own_environment, python, started
from support.serving import config_file

from cluster import Encoding
from cluster.serving.deployment.local_cluster import free_port

pytestmark = [pytest.mark.ray, pytest.mark.slow]

PUBLISHED = {
    "hidden_size": 1024,
    "intermediate_size": 3584,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "head_dim": 256,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 16,
    "layer_types": ["linear_attention", "full_attention"],
    "initializer_range": 0.02,
    "max_position_embeddings": 1024,
}
ENGINE = {"dtype": "float32", "token_budget": 512}
SERVE = [sys.executable, "-m", "ray.serve.scripts"]
FUTURES = """
import json, sys, time, ray
from ray import serve
from cluster import connect, rewards_of

client = connect()
ray.get(client.ready.remote(600))
for _ in range(1200):
    if serve.status().applications["reward"].status == "RUNNING":
        break
    time.sleep(0.5)
found = []
for step in json.loads(sys.argv[1]):
    futures = [client.score.remote(call) for call in step]
    found += [reward for future in futures for reward in rewards_of(ray.get(future))]
replicas = serve.status().applications["reward"].deployments["Replica"].replica_states
print(json.dumps([found, replicas["RUNNING"], ray.get(client.model.remote()).execution_plan]))
"""


def test_futures_equal_transformers_and_each_chat_alone(tmp_path):
    model = save_random(tmp_path / "model", "Qwen3_5TextConfig", PUBLISHED)
    groups = [[(c.input_ids + 6).tolist() for c in group(4, 140, 40, seed)] for seed in (1, 2)]
    episodes = [(group(1, 330, 0, seed)[0].input_ids + 6).tolist() for seed in (3, 4)]
    steps = [groups, *([[ids[:n]] for ids in episodes] for n in (70, 200, 330))]
    changes = {f"args.engine.{name}": value for name, value in ENGINE.items()} | {
        "args.engine.model": str(model),
        "http_options.port": free_port(),
        "Replica.num_replicas": 2,
    }
    config = config_file(tmp_path, changes)
    with TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as ray_folder:
        env = own_environment(tmp_path) | {"RAY_TMPDIR": ray_folder}
        with started(["run", config], env, tmp_path / "log", says="Submitted", program=SERVE):
            output = python("-c", FUTURES, json.dumps(steps), env=env)
    found, n_replicas, plan = json.loads(output.splitlines()[-1])

    assert n_replicas == 2
    assert "native scan, prefix sharing" in plan
    chats = [Encoding(np.array(ids, np.int32)) for step in steps for call in step for ids in call]
    assert found == pytest.approx(plain_rewards(model, chats), abs=1e-4)
    torch.set_num_threads(1)  # As in a replica with one CPU.
    uncached = load_engine(model, prompt_cache_mib=0, **ENGINE)
    assert found == [rewards(uncached, [chat])[0] for chat in chats]
