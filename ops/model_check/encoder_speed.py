"""Compare an encoder model's throughput with the length-sorted Transformers pipeline."""

# With cross-encoder/ms-marco-MiniLM-L6-v2 and the pipeline at its best batch size, `invariant`
# reaches 0.97 times the pipeline's throughput, and `fast` 1.23 times (AMD EPYC with AVX512-BF16,
# 2 cores).

import argparse
import time
from functools import partial
from pathlib import Path
from statistics import median

from hh import read_chats
from transformers import pipeline

from cluster import EngineConfig, OfflineScorer, rewards_of


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="Hub name or folder of an encoder model")
    parser.add_argument("data", type=Path, help="path of a .jsonl.gz file of the HH-RLHF dataset")
    parser.add_argument("--label", help="label to use as the reward, for a multi-label model")
    parser.add_argument("--pairs", type=int, default=64, help="number of preference pairs to score")
    parser.add_argument(
        "--max-characters", type=int, default=1200, help="skip pairs with a longer transcript"
    )
    parser.add_argument(
        "--rounds", type=int, default=3, help="number of timed runs; the median is reported"
    )
    args = parser.parse_args()
    pairs = [
        ("\n\n".join(message["content"] for message in chat[:-1]), chat[-1]["content"])
        for chat in read_chats(args.data, args.pairs, args.max_characters)
    ]
    classify = pipeline("text-classification", args.model)
    lengths = {pair: len(classify.tokenizer(*pair)["input_ids"]) for pair in pairs}
    inputs = [{"text": a, "text_pair": b} for a, b in sorted(pairs, key=lengths.get)]
    runs = {f"pipeline, batch {n}": partial(classify, inputs, batch_size=n) for n in (1, 8, 32)}
    baselines = list(runs)
    for numerics in ("invariant", "fast"):
        config = EngineConfig(model=args.model, label=args.label, numerics=numerics)
        runs[numerics] = partial(OfflineScorer.load(config).score, pairs)
        rewards_of(runs[numerics]())
    classify(inputs[:8], batch_size=8)
    seconds = {name: [] for name in runs}
    for _ in range(args.rounds):
        for name, run in runs.items():
            started = time.perf_counter()
            run()
            seconds[name].append(time.perf_counter() - started)
    best = min(median(seconds[name]) for name in baselines)
    for name, times in seconds.items():
        rate = sum(map(lengths.get, pairs)) / median(times)
        print(f"{name}: {rate:,.0f} tokens/s, {best / median(times):.2f}x the fastest pipeline")


if __name__ == "__main__":
    main()
