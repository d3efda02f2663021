"""Send HH-RLHF's chats to one simulated GPU with a small model's speed, and print its busy share.

The ways are those of `step_matrix.py`, and the size `all` is one call. The ways take turns, and
each figure is the median of the rounds.
"""

import argparse
import asyncio
import tempfile
import time
from collections import Counter, defaultdict
from pathlib import Path
from statistics import median

import ray
from hh import read_chats
from step_matrix import read_cpu_seconds, send_step
from step_workload import save_model, simulated_service

from cluster import connect

WAYS = ["ray:all", "ray:8", "ray:2", "ray:1", "async:all", "async:8", "async:1", "post:8", "post:1"]
MAX_CHARACTERS = 20_000


def main(folder: Path) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("vocabulary", type=Path, help="Llama 3's tokenizer.model")
    parser.add_argument("data", type=Path, help="a .jsonl.gz file of HH-RLHF")
    parser.add_argument("--ways", nargs="*", default=WAYS)
    parser.add_argument("--pairs", type=int, default=2000)
    parser.add_argument("--tokens-per-s", type=float, default=300_000)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    save_model(args.vocabulary, folder)
    chats = read_chats(args.data, args.pairs, MAX_CHARACTERS)
    seconds = defaultdict(list)
    cpu_seconds = defaultdict(Counter)
    with simulated_service(folder, n_gpus=1, tokens_per_s=args.tokens_per_s) as url:
        actors = {"ray": connect()}
        scores = ray.get(actors["ray"].score.remote(chats))
        expected = [score.reward for score in scores]
        asyncio.run(send_step("async:8", chats[:256], url, actors))
        for way in args.ways * args.rounds:
            cpu_before = read_cpu_seconds()
            started = time.monotonic()
            rewards = asyncio.run(
                send_step(way.replace("all", str(len(chats))), chats, url, actors)
            )
            seconds[way].append(time.monotonic() - started)
            cpu_seconds[way] += read_cpu_seconds() - cpu_before
            if rewards != expected:
                raise SystemExit(f"{way} gave other rewards than one call")
    gpu_s = sum(score.n_tokens for score in scores) / args.tokens_per_s
    print(f"The GPU needs {gpu_s:.2f} s for {len(chats):,} chats.")
    for way, times in seconds.items():
        busiest = cpu_seconds[way].most_common(5)
        cpu = ", ".join(f"{name} {used / args.rounds:.2f}" for name, used in busiest)
        print(f"{way:10} {median(times):5.2f} s  busy {gpu_s / median(times):.2f}  CPU s: {cpu}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
