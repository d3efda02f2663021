"""Training steps on replicas that go bad, and the false alarms and cost of the known-answer check.

`pytest -s` prints the measurements.
"""

import math
import subprocess
import sys
from contextlib import closing

import pytest
import ray
import torch
from support.bad_gpu import LoneReplica
from support.checkpoints import save_adapter
from support.scoring import forwards, unrelated
from support.serving import SHIPPED, until
from trainers.service import serving
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import cluster
from cluster.checkpoint import locate
from cluster.lab.chaos.damage import damage_replica, find_replicas, scale_weight
from cluster.serving.replica import answer_check

N_REPLICAS = 3
N_STEPS = 3
SAMPLES_PER_STEP = 64
STEP_TIMEOUT_S = 900
N_ROUNDS = 1000


def save_reward_model(name, folder):
    """Give a pretrained model a seeded head, and return a function that scores a chat with it."""
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(name, pad_token="<|endoftext|>")
    model = AutoModelForSequenceClassification.from_pretrained(
        name, num_labels=1, dtype=torch.float32, pad_token_id=tokenizer.pad_token_id
    )
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)

    @torch.no_grad()
    def score(chat):
        return model(**tokenizer.apply_chat_template(chat, return_tensors="pt")).logits.item()

    return score


def make_chats(step):
    return [
        [
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": f"What is {step} + {i // 4}?"},
            {"role": "assistant", "content": f"It is {i}."},
        ]
        for i in range(SAMPLES_PER_STEP)
    ]


def test_every_reward_is_right_although_two_replicas_go_bad(tmp_path, hub_model):
    def submit(chats):
        return [client.score.remote([chat]) for chat in chats]

    def collect(futures):
        return cluster.rewards_of([result for [result] in ray.get(futures, timeout=STEP_TIMEOUT_S)])

    def count_replicas():
        return len(service.get("/v1/status")["models"])

    folder = tmp_path / "model"
    reference = save_reward_model(hub_model("HuggingFaceTB/SmolLM2-135M-Instruct"), folder)
    first, second, third = map(make_chats, range(N_STEPS))
    changes = {
        "args.engine.max_tokens": 128,
        "args.engine.token_budget": 128,
        "Replica.user_config": {"model": str(folder)},
        "Replica.autoscaling_config": {"min_replicas": N_REPLICAS, "max_replicas": N_REPLICAS},
    }
    with (
        serving(tmp_path, changes, nodes=[{"num-cpus": 8}], base=SHIPPED) as service,
        closing(cluster.RewardService()) as control,
    ):
        until(lambda: count_replicas() == N_REPLICAS)
        client = cluster.connect()
        replicas = find_replicas("reward")
        turns_to_nan, wakes_damaged, healthy = sorted(replicas)

        rewards = collect(submit(first))
        control.sleep()
        control.wake()

        n_early = SAMPLES_PER_STEP // 4
        futures = submit(second[:n_early])
        ray.wait(futures)
        assert damage_replica(replicas[turns_to_nan], scale_weight, math.nan)
        rewards += collect(futures + submit(second[n_early:]))

        control.sleep()
        matrix = "model.layers.15.mlp.down_proj.weight"
        assert damage_replica(replicas[wakes_damaged], scale_weight, 0.0, matrix)
        control.wake()
        rewards += collect(submit(third))

        until(lambda: replicas.keys() & find_replicas("reward").keys() == {healthy})
        until(lambda: count_replicas() == N_REPLICAS)
        command = [sys.executable, "-m", "cluster", "status", "--once", "--url", service.url]
        status = subprocess.run(command, capture_output=True, text=True).stdout
        print(status)
        for replica_id in (turns_to_nan, wakes_damaged):
            assert replica_id in status
            assert f"Replica {replica_id} of 'reward'" in service.program.log
        assert healthy not in status

    expected = map(reference, first + second + third)
    error = max(abs(a - b) for a, b in zip(rewards, expected, strict=True))
    print(f"{len(rewards)} rewards agree with Transformers within {error:.1e}")
    assert error <= 2e-4


@pytest.mark.parametrize("numerics", ["invariant", "fast", "reference"])
async def test_a_healthy_replica_raises_no_alarm(numerics, tmp_path, monkeypatch, caplog):
    def measure(outputs, expected):
        differences.append(measure_difference(outputs, expected))
        return differences[-1]

    differences = []
    measure_difference = answer_check.measure_difference
    monkeypatch.setattr(answer_check, "measure_difference", measure)
    adapters = {name: str(tmp_path / name) for name in ("first", "second")}
    for seed, folder in enumerate(adapters.values()):
        save_adapter(folder, locate("tiny"), seed)
    lone = await LoneReplica(monkeypatch, "tiny", numerics=numerics).start()
    torch.manual_seed(0)
    name = "model.layers.0.self_attn.v_proj.weight"

    for i in range(N_ROUNDS):
        if i % 250 == 0:
            chosen = adapters["second" if i % 500 else "first"]
            await lone.replica.reconfigure({"adapters": {"tone": chosen}})
        if i % 50 == 10:
            await lone.update({name: 0.1 * torch.randn(lone.engine.shapes[name])}, f"step-{i}")
        if i % 25 == 5:
            await lone.nap(level=2 if i % 250 == 5 else 1)
        hold = await lone.replica.hold()  # A check precedes every batch that runs alone.
        result = await lone.score(unrelated(5 + i % 40), hold)
        assert not result.errors

    print(f"{numerics}: {len(differences)} comparisons, the largest is {max(differences):.1e}")
    assert len(differences) >= 2 * N_ROUNDS
    assert "known-answer" not in caplog.text
    await lone.replica.check_health()


async def test_the_checks_of_a_step_cost_few_tokens(monkeypatch):
    step_tokens = 8192 * 256
    n_replicas = 8
    n_minutes = 2
    lone = await LoneReplica(monkeypatch, "tiny").start()

    with forwards(lone.engine) as batches:
        await lone.nap()

    n_tokens = sum(batch.n_unique_tokens for batch in batches)
    share = n_replicas * (1 + n_minutes) * n_tokens / step_tokens
    print(f"a check computes {n_tokens} tokens, and the checks of a step add {share:.2%}")
    assert 0 < share < 0.005
