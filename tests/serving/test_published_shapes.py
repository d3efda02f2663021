"""`serve run` serves models with layers like Qwen3.5-0.8B's and Gemma 3 1B's on two replicas."""

import json
import sys
from tempfile import TemporaryDirectory

import numpy as np
import pytest
import torch
from support.architectures import exact_rewards, plain_rewards, save_random, with_random_norms
from support.scoring import group, load_engine, rewards
from support.serve_command import find_ray_address, own_environment, python, run, started
from support.serving import config_file

from cluster import Encoding
from cluster.engine.device.cpu_features import has_bfloat16_instructions
from cluster.launch.serve.local_cluster import free_port

pytestmark = [pytest.mark.ray, pytest.mark.slow]

QWEN3_5 = {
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
GEMMA3 = {
    "hidden_size": 1152,
    # With emulated bfloat16, the published width takes over a minute of CPU time for each load.
    "intermediate_size": 6912 if has_bfloat16_instructions() else 512,
    "num_attention_heads": 4,
    "num_key_value_heads": 1,
    "head_dim": 256,
    "sliding_window": 512,
    "layer_types": ["sliding_attention", "full_attention"],
    "initializer_range": 0.02,
    "max_position_embeddings": 1024,
}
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
print(json.dumps([found, replicas["RUNNING"]]))
"""


def score_with_futures(folder, model, engine, steps):
    """Serve `model`, and return the chats of `steps`, their rewards and the text of `status`."""
    changes = {f"args.engine.{name}": value for name, value in engine.items()} | {
        "args.engine.model": str(model),
        "http_options.port": free_port(),
        "Replica.num_replicas": 2,
    }
    config = config_file(folder, changes)
    with TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as ray_folder:
        env = own_environment(folder) | {"RAY_TMPDIR": ray_folder}
        with started(["run", config], env, folder / "log", says="Submitted", program=SERVE):
            env["RAY_ADDRESS"] = find_ray_address(ray_folder)
            output = python("-c", FUTURES, json.dumps(steps), env=env)
            status = run(["status", "--once", "--all"], env).stdout
    found, n_replicas = json.loads(output.splitlines()[-1])
    assert n_replicas == 2
    chats = [Encoding(np.array(ids, np.int32)) for step in steps for call in step for ids in call]
    return chats, found, " ".join(status.split())


def score_each_alone(model, engine, chats):
    torch.set_num_threads(1)  # As in a replica with one CPU.
    uncached = load_engine(model, prompt_cache_mib=0, **engine)
    return [rewards(uncached, [chat])[0] for chat in chats]


def make_groups():
    return [[(c.input_ids + 6).tolist() for c in group(4, 140, 40, seed)] for seed in (1, 2)]


def test_qwen3_5_futures_equal_transformers_and_each_chat_alone(tmp_path):
    model = with_random_norms(save_random(tmp_path / "model", "Qwen3_5TextConfig", QWEN3_5))
    engine = {"dtype": "float32", "token_budget": 512}
    episodes = [(group(1, 330, 0, seed)[0].input_ids + 6).tolist() for seed in (3, 4)]
    steps = [make_groups(), *([[ids[:n]] for ids in episodes] for n in (70, 200, 330))]

    chats, found, status = score_with_futures(tmp_path, model, engine, steps)

    assert "native scan, prefix sharing" in status
    assert found == pytest.approx(plain_rewards(model, chats), abs=1e-4)
    assert found == score_each_alone(model, engine, chats)


def test_gemma3_futures_in_bfloat16_are_as_accurate_as_transformers(tmp_path):
    model = with_random_norms(save_random(tmp_path / "model", "Gemma3TextConfig", GEMMA3))
    engine = {"dtype": "bfloat16", "compute": "model", "token_budget": 512}
    groups = make_groups()
    steps = [[each[:2] for each in groups], [each[2:] for each in groups]]

    chats, found, status = score_with_futures(tmp_path, model, engine, steps)

    assert "Transformers layers with native norms and MLPs" in status
    exact = np.array(exact_rewards(model, chats, torch.bfloat16))
    own = plain_rewards(model, chats, torch.bfloat16)
    assert np.abs(found - exact).max() <= 2 * np.abs(own - exact).max()
    assert found == score_each_alone(model, engine, chats)
