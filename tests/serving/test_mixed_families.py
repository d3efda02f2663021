"""One short file serves a hybrid model, a mixture of experts and an encoder together."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import yaml
from support.architectures import DELTA_NET, save_random, with_random_norms
from support.encoders import PAIRS, pipeline_scores, save_encoder
from support.public_templates import answer, user
from support.serve_command import own_environment, started
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from cluster import HttpClient
from cluster.launch.serve.local_cluster import free_port

pytestmark = [pytest.mark.ray, pytest.mark.slow]

EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
SAMPLES = PAIRS[:31]


@torch.inference_mode()
def score_with_transformers(folder):
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForSequenceClassification.from_pretrained(folder)
    chats = [[user(prompt), answer(response)] for prompt, response in SAMPLES]
    inputs = [tokenizer.apply_chat_template(chat, return_tensors="pt") for chat in chats]
    return [model(**each).logits.item() for each in inputs]


def list_values(scores):
    return [{name: part.value for name, part in score.components.items()} for score in scores]


def test_each_reward_equals_transformers_and_has_the_same_bits_under_load(tmp_path):
    hybrid = with_random_norms(save_random(tmp_path / "hybrid", "Qwen3_5TextConfig", DELTA_NET))
    experts = with_random_norms(save_random(tmp_path / "experts", "Qwen3MoeConfig", EXPERTS))
    encoder = save_encoder(tmp_path / "encoder", "DebertaV2")
    engine = {"device": "cpu", "dtype": "float32", "prompt_cache_mib": 0}
    settings = {"scheduler": {"dedupe_s": 0}}  # Each call must be computed again.
    config = settings | {
        "engine": engine | {"model": str(hybrid)},
        "apps": {
            "experts": settings | {"engine": engine | {"model": str(experts)}},
            "encoder": settings | {"engine": {"model": encoder, "device": "cpu"}},
        },
        "rewards": {
            "hybrid": {"model": True},
            "experts": {"app": "experts"},
            "encoder": {"app": "encoder"},
        },
    }
    path = tmp_path / "config.yaml"
    path.write_text(yaml.safe_dump(config))
    port = free_port()
    command = ["serve", path, "--port", str(port)]

    with started(command, own_environment(tmp_path), tmp_path / "log"):
        client = HttpClient(f"localhost:{port}")
        alone = list_values(client.score([sample])[0] for sample in SAMPLES)
        with ThreadPoolExecutor(4) as pool:
            loaded = list(pool.map(client.score, [SAMPLES[start:] for start in range(8)]))

    expected = {
        "hybrid": score_with_transformers(hybrid),
        "experts": score_with_transformers(experts),
        "encoder": pipeline_scores(encoder, SAMPLES),
    }
    for name, rewards in expected.items():
        assert [values[name] for values in alone] == pytest.approx(rewards, abs=1e-4)
    for start, scores in enumerate(loaded):
        assert list_values(scores) == alone[start:]
