"""Reward functions as users of each trainer write them."""

import json
import zlib
from functools import wraps


def digest(*values):
    """Return a reward that changes with any of `values`, and is exact in float32."""
    return zlib.crc32(json.dumps(values, sort_keys=True, default=int).encode()) % 1024 / 1024


def for_verl(data_source, solution_str, ground_truth, extra_info=None, bonus=1.0):
    turns = (extra_info or {}).get("num_turns")
    calls = solution_str.count("<tool_call>")
    score = bonus * calls + digest(data_source, solution_str, ground_truth, turns)
    return {"score": score, "calls": calls, "pred": solution_str}


def for_trl(prompts, completions, topic, **kwargs):
    rows = zip(prompts, completions, topic, kwargs["completion_ids"], strict=True)
    return [None if row[2] == "other" else digest(*row) for row in rows]


def for_openrlhf(queries, prompts, labels):
    rewards = [digest(*row) for row in zip(queries, prompts, labels, strict=True)]
    return {"rewards": rewards, "scores": rewards, "extra_logs": {"size": [*map(len, queries)]}}


async def for_slime(args, sample, **kwargs):
    if name := sample.metadata.get("attribute"):
        return digest(getattr(sample, name, "missing"))
    return digest(sample.prompt, sample.response, sample.label, sample.metadata, sample.tokens)


class ORM:
    def __init__(self, args=None):
        self.args = args


class ForSwift(ORM):
    async def __call__(self, texts, messages, **kwargs):
        rows = zip(texts, messages, kwargs.get("response_token_ids"), strict=True)
        return [self.args.scale * digest(*row) for row in rows]


def shortest(completions, **kwargs):
    lengths = [len(each) for each in completions]
    return [float(n == min(lengths)) if n else None for n in lengths]


def own(response, messages, **fields):
    return len(fields)


def decorate(function):
    @wraps(function)
    def call(*args, **kwargs):
        return function(*args, **kwargs)

    return call
