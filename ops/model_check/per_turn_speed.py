"""Compare the CPU time of encoding every turn of an episode with that of the whole episode."""

import argparse
import random
import time
from statistics import median
from typing import Any

from cluster import ChatWithTools, EngineConfig
from cluster.data.sample import Sample
from cluster.data.turns import encode_samples
from cluster.encoding.encoder import ChatEncoder

TOOL = {"type": "function", "function": {"name": "search", "description": "Search the web."}}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="a reward model: a Hub name, a folder or `tiny`")
    parser.add_argument("--chat-template", help="a file with another chat template")
    parser.add_argument("--tools", action="store_true", help="make each turn a tool call")
    parser.add_argument("--rounds", type=int, default=7, help="number of timed runs")
    args = parser.parse_args()
    config = EngineConfig(model=args.model, chat_template=args.chat_template)
    loaded = ChatEncoder.load(config)
    loaded.max_tokens = 2**20  # No model runs, so its context length does not matter.
    for n_turns, n_words in ((10, 100), (100, 100), (100, 10), (300, 10)):
        episode = make_episode(n_turns, n_words, args.tools)
        seconds = [
            [measure(loaded, Sample.of(episode, per_turn)) for per_turn in (False, True)]
            for _ in range(args.rounds)
        ]
        print(
            f"{n_turns} turns, {n_words} words per message: per_turn takes "
            f"{median(turns / whole for whole, turns in seconds):.1f} times the whole episode's "
            f"{median(whole for whole, _ in seconds) * 1e3:.1f} ms"
        )


def make_episode(n_turns: int, n_words: int, with_tools: bool) -> Any:
    rng = random.Random(0)
    words = str(__doc__).split()

    def write(role: str, **fields: Any) -> dict[str, Any]:
        return {"role": role, "content": " ".join(rng.choices(words, k=n_words)), **fields}

    messages = [write("user")]
    for turn in range(n_turns - 1):
        call = {"type": "function", "function": {"name": "search", "arguments": {"page": turn}}}
        if with_tools:
            messages += [write("assistant", tool_calls=[call]), write("tool")]
        else:
            messages += [write("assistant"), write("user")]
    messages.append(write("assistant"))
    return ChatWithTools(messages, [TOOL]) if with_tools else messages


def measure(encoder: ChatEncoder, sample: Sample) -> float:
    started = time.process_time()
    [encoded] = encode_samples(encoder, [sample])
    seconds = time.process_time() - started
    if isinstance(encoded, Exception):
        raise encoded
    return seconds


if __name__ == "__main__":
    main()
