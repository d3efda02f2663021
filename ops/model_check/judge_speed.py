"""Benchmark a hosted judge on rubrics: tokens computed, speed against vLLM, and memory.

Each prompt has 8 responses and 12 criteria. Both servers are called over HTTP on loopback. vLLM
gets token ids, so it does no templating or tokenization. With `--memory` instead of `--vllm`, the
script serves a one-layer model and prints the peak memory of its deployments.
"""

import argparse
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import httpx
import numpy as np
import psutil
import transformers

from cluster import ClusterConfig, HttpClient
from cluster.config.loader import parse_config
from cluster.data.common_prefix import count_common_prefix
from cluster.launch.serve.local_cluster import free_port, local_service

N_RESPONSES = 8
N_CRITERIA = 12
PROMPT = (
    "<chat>{{ chat_turns[0].content }}</chat>\n<response>{{ response }}</response>\n"
    "<criterion>{{ criterion }}</criterion>\nIs it met? Reply with Yes or No."
)
WORDS = ("the", "patient", "should", "see", "a", "doctor", "if", "pain", "lasts", "and", "rest")
Sample = tuple[str, str, list[str]]
auto: Any = transformers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="a chat model: a Hub name or a folder")
    parser.add_argument("--vllm", metavar="PYTHON", help="an interpreter that has vLLM")
    parser.add_argument("--dtype", default="bfloat16")
    parser.add_argument("--groups", type=int, default=2, help="prompts per call")
    parser.add_argument("--rounds", type=int, default=3, help="number of timed calls")
    parser.add_argument("--memory", action="store_true", help="measure memory, on a shrunk model")
    args = parser.parse_args()
    (measure_memory if args.memory else measure_speed)(args)


def measure_speed(args: argparse.Namespace) -> None:
    tokenizer = auto.AutoTokenizer.from_pretrained(args.model)
    ratios = []
    labels = tokenizer.convert_tokens_to_ids(["Yes", "No"])
    with ExitStack() as stack:
        vllm = args.vllm and stack.enter_context(serve_vllm(args.vllm, args.model, args.dtype))
        client = stack.enter_context(serve_judge(args.model, args.dtype))
        for seed in range(args.rounds + 1):  # The first round is a warm-up.
            samples = make_samples(args.groups if seed else 1, seed)
            inputs = tokenize(tokenizer, samples)
            before = count_computed_tokens(client)
            started = time.perf_counter()
            verdicts = judge(client, samples)
            seconds = time.perf_counter() - started
            computed = count_computed_tokens(client) - before
            unique = count_unique_tokens(inputs)
            line = f"{len(inputs) / seconds:.1f} verdicts/s, {computed / unique:.2f} times the "
            line += f"{unique} unique tokens of {sum(map(len, inputs))}"
            if vllm:
                body = {"query": inputs[0][:1], "items": [ids[1:] for ids in inputs]}
                body |= {"label_token_ids": labels, "add_special_tokens": False}
                started = time.perf_counter()
                reply = httpx.post(f"{vllm}/generative_scoring", json=body, timeout=None)
                ratios.append((time.perf_counter() - started) / seconds)
                theirs = [each["score"] for each in reply.raise_for_status().json()["data"]]
                error = max(abs(a - b) for a, b in zip(verdicts, theirs, strict=True))
                line += f"; {ratios[-1]:.2f} times vLLM's throughput, difference {error:.0e}"
            print(f"round {seed}: {line}" if seed else f"warm-up: {line}", flush=True)
    if ratios:
        print(f"median ratio to vLLM: {median(ratios[1:]):.2f}")


def measure_memory(args: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as folder:
        sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1}
        heads = {"num_attention_heads": 1, "num_key_value_heads": 1}
        config = auto.AutoConfig.from_pretrained(args.model, **sizes, **heads)
        auto.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
        auto.AutoTokenizer.from_pretrained(args.model).save_pretrained(folder)
        with serve_judge(folder, args.dtype, prompt_cache_mib=4) as client:
            for seed, n_groups in enumerate([args.groups] * 2 + [10 * args.groups] * 2):
                judge(client, make_samples(n_groups, seed))
                print(f"peak memory after a call of {n_groups} groups: {read_peaks_mib()}")


def make_samples(n_groups: int, seed: int) -> list[Sample]:
    rng = random.Random(seed)

    def write(n_words: int) -> str:
        return " ".join(rng.choices(WORDS, k=n_words))

    groups = [(write(100), [write(20) for _ in range(N_CRITERIA)]) for _ in range(n_groups)]
    return [(prompt, write(200), rubric) for prompt, rubric in groups for _ in range(N_RESPONSES)]


def tokenize(tokenizer: Any, samples: list[Sample]) -> list[list[int]]:
    """Build the judge's inputs without the service's code."""
    texts = [
        PROMPT.replace("{{ chat_turns[0].content }}", prompt)
        .replace("{{ response }}", response)
        .replace("{{ criterion }}", criterion)
        for prompt, response, rubric in samples
        for criterion in rubric
    ]
    chats = [[{"role": "user", "content": text}] for text in texts]
    return list(tokenizer.apply_chat_template(chats, add_generation_prompt=True, return_dict=False))


def count_unique_tokens(inputs: list[list[int]]) -> int:
    ordered = [np.array(ids) for ids in sorted(inputs)]
    return sum(map(len, ordered)) - sum(count_common_prefix(*pair) for pair in pairwise(ordered))


def judge(client: HttpClient, samples: list[Sample]) -> list[float]:
    fields = [{"rubric": rubric} for _, _, rubric in samples]
    scores = client.score([sample[:2] for sample in samples], fields=fields, strict=True)
    return [verdict for score in scores for verdict in score.components["rubric"].parts.values()]


def count_computed_tokens(client: HttpClient) -> int:
    time.sleep(1.5)  # The status is cached for a second.
    totals = httpx.get(f"{client.url}/v1/status", timeout=60).json()["totals"]
    return int(totals["tokens"] - totals["saved_tokens"])


def read_peaks_mib() -> dict[str, int]:
    peaks = {}
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error, IndexError):
            if (title := process.cmdline()[0]).startswith("ray::ServeReplica"):
                status = Path(f"/proc/{process.pid}/status").read_text()
                name = title.split(":")[-1].split(".")[0]
                peaks[name] = int(status.partition("VmHWM:")[2].split()[0]) // 1024
    return dict(sorted(peaks.items()))


@contextmanager
def serve_judge(model: str, dtype: str, **engine: int) -> Iterator[HttpClient]:
    settings = {
        "engine": {"model": model, "head": "judge", "dtype": dtype, **engine},
        "rewards": {"rubric": {"judge": {"app": "self", "criteria": "rubric", "prompt": PROMPT}}},
    }
    port = free_port()
    with local_service(parse_config(ClusterConfig, settings), http_port=port):
        yield HttpClient(f"127.0.0.1:{port}")


@contextmanager
def serve_vllm(python: str, model: str, dtype: str) -> Iterator[str]:
    port = free_port()
    command = [python, "-m", "vllm.entrypoints.openai.api_server", f"--model={model}"]
    command += ["--host=127.0.0.1", f"--port={port}", f"--dtype={dtype}"]
    command += ["--enable-prefix-caching", "--block-size=32", "--max-model-len=2048"]
    env = {"VLLM_CPU_KVCACHE_SPACE": "2", "VLLM_NO_USAGE_STATS": "1", "VLLM_HOST_IP": "127.0.0.1"}
    env["VLLM_CPU_NUM_OF_RESERVED_CPU"] = "0"  # By default, it leaves one core to its HTTP server.
    with subprocess.Popen(command, env=env | dict(os.environ), stdout=2) as process:
        try:
            while process.poll() is None:
                with suppress(httpx.HTTPError):
                    httpx.get(f"http://127.0.0.1:{port}/health").raise_for_status()
                    break
                time.sleep(1)
            else:
                raise SystemExit("vLLM's server exited; its error is above")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


if __name__ == "__main__":
    main()
