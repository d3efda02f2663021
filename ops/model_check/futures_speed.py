"""Compare the client actor over HTTP with `AsyncHttpClient` and with the actor on Ray.

Usage: python ops/model_check/futures_speed.py LLAMA3/tokenizer.model LLMBAR

Eight simulated GPUs score 4,096 new samples of 500 tokens in each measurement.
"""

import asyncio
import os
import sys
import tempfile
import time
from collections import defaultdict
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

import psutil
import ray
from step_workload import GROUP_SIZE, make_step, read_sentences, save_model, simulated_service

from cluster import AsyncHttpClient, connect, rewards_of

N_SAMPLES, N_TOKENS, N_ROUNDS = 4096, 500, 3


def send_futures(actor: Any, calls: list[Any]) -> list[Any]:
    return ray.get([actor.score.remote(call) for call in calls])


def send_directly(url: str, calls: list[Any]) -> list[Any]:
    async def send() -> list[Any]:
        async with AsyncHttpClient(url) as client:
            return await asyncio.gather(*map(client.score, calls))

    return asyncio.run(send())


def main(vocabulary: Path, llmbar: Path, folder: Path) -> None:
    sentences = read_sentences(llmbar)
    tokenizer = save_model(vocabulary, folder)
    with simulated_service(folder) as url:
        over_http: Any = connect(url=url)
        paths = {
            "groups, actor over HTTP": (GROUP_SIZE, partial(send_futures, over_http)),
            "groups, AsyncHttpClient": (GROUP_SIZE, partial(send_directly, url)),
            "singles, actor over HTTP": (1, partial(send_futures, over_http)),
            "singles, actor on Ray": (1, partial(send_futures, connect())),
        }
        for _, send in paths.values():
            send([[("Hi", "Hello")]])
        actor = psutil.Process(ray.get(over_http.__ray_call__.remote(lambda _: os.getpid())))
        print(f"the idle actor holds {actor.memory_info().rss / 2**20:.0f} MiB")
        rates, seeds = defaultdict(list), count()
        for name, (size, send) in list(paths.items()) * N_ROUNDS:
            step = make_step(tokenizer, sentences, N_SAMPLES, N_TOKENS, next(seeds))
            calls = [[each.chat for each in step[i : i + size]] for i in range(0, N_SAMPLES, size)]
            started = time.perf_counter()
            results = send(calls)
            rates[name].append(round(N_SAMPLES / (time.perf_counter() - started)))
            rewards_of([result for call in results for result in call])
        print(f"after the load, it holds {actor.memory_info().rss / 2**20:.0f} MiB")
    for name, each in rates.items():
        print(f"{name}: {median(each)} samples/s, the median of {each}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(*map(Path, (*sys.argv[1:], temporary)))
