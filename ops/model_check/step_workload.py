"""A training step for the benchmarks: LLMBar's sentences, shuffled, in Llama 3's vocabulary."""

import base64
import json
import os
import random
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from transformers import AutoTokenizer, PreTrainedTokenizerFast
from transformers.convert_slow_tokenizer import TikTokenConverter

import cluster
from cluster.config import (
    ClusterConfig,
    EngineConfig,
    FakeGpuConfig,
    HttpConfig,
    ReplicaConfig,
    SchedulerConfig,
)
from cluster.launch.serve.local_cluster import free_port, local_service
from cluster.runtime.serve_switches import HAPROXY, is_on
from cluster.types import TokenIds

GROUP_SIZE = 8
PROMPT_TOKENS = 256
SPECIAL_TOKENS = {
    0: "begin_of_text",
    1: "end_of_text",
    6: "start_header_id",
    7: "end_header_id",
    9: "eot_id",
}


class Rollout(NamedTuple):
    prompt: list[dict[str, str]]
    prompt_ids: TokenIds
    response: str
    response_ids: TokenIds

    @property
    def chat(self) -> list[dict[str, str]]:
        return [*self.prompt, {"role": "assistant", "content": self.response}]


class _Converter(TikTokenConverter):
    @staticmethod
    def load_tiktoken_bpe(path: str) -> dict[bytes, int]:
        """Read the ranks without the package tiktoken."""
        rows = map(bytes.split, Path(path).read_bytes().splitlines())
        return {base64.b64decode(token): int(rank) for token, rank in rows}


def save_model(vocabulary: Path, folder: Path) -> Any:
    """Save the built-in model with Llama 3's `tokenizer.model`, and return the tokenizer.

    The weights do not fit that vocabulary, but a simulated GPU does not load them.
    """
    special = [f"<|{SPECIAL_TOKENS.get(i, f'reserved_special_token_{i}')}|>" for i in range(256)]
    backend = _Converter(vocab_file=str(vocabulary), extra_special_tokens=special).converted()
    roles = {"bos_token": special[0], "pad_token": special[1], "eos_token": special[9]}
    PreTrainedTokenizerFast(tokenizer_object=backend, **roles).save_pretrained(folder)
    tiny = next(Path(cluster.__file__).parent.rglob("model.safetensors")).parent
    for name in ("chat_template.jinja", "model.safetensors"):
        shutil.copy(tiny / name, folder)
    config = json.loads((tiny / "config.json").read_text())
    config |= {f"{role}_id": backend.token_to_id(token) for role, token in roles.items()}
    config["vocab_size"] = backend.get_vocab_size()
    (folder / "config.json").write_text(json.dumps(config))
    return AutoTokenizer.from_pretrained(folder)


@contextmanager
def simulated_service(folder: Path, n_gpus: int = 8, tokens_per_s: float = 40_000) -> Iterator[str]:
    """Serve `save_model`'s folder on simulated GPUs without a result cache. Yield the URL."""
    gpu = FakeGpuConfig(flops=tokens_per_s * FakeGpuConfig().flops_per_token)
    config = ClusterConfig(
        engine=EngineConfig(model=str(folder), device="cpu"),
        replica=ReplicaConfig(backend="sleep", fake_gpu=gpu),
        scheduler=SchedulerConfig(dedupe_s=0),
        http=HttpConfig(
            max_requests=1024,  # Plain posts over that many connections do not retry.
            open_to_network=is_on(HAPROXY, os.environ),  # It hides the callers.
        ),
    )
    replicas = {"num_replicas": n_gpus, "ray_actor_options": {"num_cpus": 0}}
    port = free_port()
    with local_service(config, replica_options=replicas, http_port=port):
        yield f"http://127.0.0.1:{port}"


def read_sentences(llmbar: Path) -> list[str]:
    """Return the distinct sentences in a folder of LLMBar's JSON files, each after a space."""
    rows = [row for file in llmbar.glob("*.json") for row in json.loads(file.read_bytes())]
    if not rows:
        raise SystemExit(f"{llmbar} has no JSON files; pass a folder with LLMBar's subsets")
    texts = (row[key] for row in rows for key in ("input", "output_1", "output_2"))
    sentences = (each for text in texts for each in re.split(r"(?<=[.?!]) ", text))
    return sorted({f" {each.strip()}" for each in sentences if 20 < len(each) < 400})


def make_step(
    tokenizer: Any, sentences: list[str], n_samples: int, n_tokens: int, seed: int
) -> list[Rollout]:
    """Return groups of rollouts, each of just under `n_tokens` tokens."""
    encoded = tokenizer(sentences, add_special_tokens=False)["input_ids"]
    pool = list(zip(sentences, encoded, strict=True))
    rng = random.Random(seed)

    def write(max_tokens: int) -> tuple[str, list[int]]:
        parts = []
        ids = []
        while True:
            sentence, sentence_ids = rng.choice(pool)
            if len(ids) + len(sentence_ids) > max_tokens:
                return "".join(parts).strip(), ids
            parts.append(sentence)
            ids += sentence_ids

    step = []
    for _ in range(n_samples // GROUP_SIZE):
        prompt = [{"role": "user", "content": write(PROMPT_TOKENS)[0]}]
        text = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, tokenize=False)
        prompt_ids = np.array(tokenizer(text, add_special_tokens=False)["input_ids"], np.int32)
        for _ in range(GROUP_SIZE):
            response, ids = write(n_tokens - len(prompt_ids) - 8)
            response_ids = np.array([*ids, tokenizer.eos_token_id], np.int32)
            step.append(Rollout(prompt, prompt_ids, response, response_ids))
    return step
