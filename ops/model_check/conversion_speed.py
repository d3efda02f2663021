"""Compare the CPU time of encoding a policy's text with that of encoding the same messages."""

# CPU time to encode a policy's text, relative to encoding the same chats as messages. A prompt is
# parsed and checked once for all of its responses. `tiny` has the Llama-3 template, whose messages
# are encoded without running Jinja.
#
#     python ops/model_check/conversion_speed.py MODEL HuggingFaceTB/SmolLM2-135M-Instruct \
#         hh-rlhf/harmless-base/test.jsonl.gz
#
# reward model                `policy`  8 responses per prompt  1 response per prompt
# --------------------------  --------  ----------------------  ---------------------
# `tiny`                      set       1.14                    1.65
# `tiny`                      unset     1.01                    1.28
# SmolLM2 with a reward head  set       1.08                    1.22
# SmolLM2 with a reward head  unset     0.99                    1.35
#
# (2026-12-26, AMD EPYC with AVX2, 1,024 conversations of HH-RLHF, median of 9 rounds.)

import argparse
import time
from pathlib import Path
from statistics import median

from hh import read_chats
from transformers import AutoTokenizer

from cluster import EngineConfig
from cluster.engine.encoding.encoder import ChatEncoder


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="the reward model: a Hub name, a folder or `tiny`")
    parser.add_argument("policy", help="the policy: a Hub name or a folder")
    parser.add_argument("data", type=Path, help="path of a .jsonl.gz file of the HH-RLHF dataset")
    parser.add_argument("--rounds", type=int, default=9, help="number of timed runs")
    args = parser.parse_args()
    tokenizer = AutoTokenizer.from_pretrained(args.policy)
    chats = [c for c in read_chats(args.data, 1024, 1200)[::2] if c[-2]["role"] == "user"]
    for policy in (args.policy, None):
        encoder = ChatEncoder.load(EngineConfig(model=args.model, policy=policy))
        for n in (8, 1):
            messages = []
            texts = []
            for i, chat in enumerate(chats[: len(chats) // n]):
                prompt = tokenizer.apply_chat_template(
                    chat[:-1], tokenize=False, add_generation_prompt=True
                )
                responses = [other[-1]["content"] for other in chats[i * n : (i + 1) * n]]
                messages += [(chat[:-1], response) for response in responses]
                texts += [(prompt, response + tokenizer.eos_token) for response in responses]
            seconds = [
                [measure(encoder, each) for each in (messages, texts)] for _ in range(args.rounds)
            ]
            ratio = median(text / plain for plain, text in seconds)
            each_us = median(plain for plain, _ in seconds) / len(texts) * 1e6
            print(
                f"policy {'set' if policy else 'unset'}, {n} responses per prompt: text takes "
                f"{ratio:.2f} of the time of messages ({each_us:.0f} µs each)"
            )


def measure(encoder: ChatEncoder, conversations: list[tuple[object, str]]) -> float:
    started = time.process_time()
    encodings = encoder.encode_all(conversations)
    seconds = time.process_time() - started
    for error in (each for each in encodings if isinstance(each, Exception)):
        raise error
    return seconds


if __name__ == "__main__":
    main()
