"""Compares the reward functions that a trainer ships with direct calls, on real responses."""

import asyncio
import gzip
import json
from pkgutil import resolve_name

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan

LAYOUTS = [
    "{text}\n#### {given}",
    "<think>\n{text}\n</think>\n<answer>{given}</answer>",
    "<think></think>  {text}\nAnswer: {given}",
    "<think>{text}</think>\nAction: solve\nAction Input: " + '{{"n": "{given}"}}',
    "<think>{text}</think>\n<response>{given}</response>",
    " {text} {text} <answer> {given} </answer> \\boxed{{{given}}}",
]


def load_samples(shared_data):
    """Return 12 right and 12 wrong responses to MATH-500, in the layouts of the functions."""
    with gzip.open(shared_data / "math/responses.jsonl.gz", "rt") as file:
        rows = [row for row in map(json.loads, file) if row["set"] == "math500"]
    rows = [row for row in rows if row["reference"].isdigit() and len(row["response"]) < 1500]
    samples = []
    for label in (1, 0):
        for i, row in enumerate([row for row in rows if row["label"] == label][:12]):
            given = int(row["reference"]) + 1 - label
            text = LAYOUTS[i % len(LAYOUTS)].format(text=row["response"], given=given)
            samples.append((text, row["reference"]))
    return samples


def compare(call, direct, samples, kwargs=None):
    """Assert that a worker gives each (text, fields) of `samples` the value of a direct call.

    `direct` receives what `call` names, and returns those values.
    """
    settings = {"call": call, "kwargs": kwargs, "timeout_s": 120}
    plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": {"own": settings}}))
    questions = [Question(("Solve it.", text), fields, {"own"}) for text, fields in samples]
    found = [row["own"] for row in asyncio.run(Components(plan).compute(questions, None))]
    expected = list(direct(resolve_name(call)))
    assert [one.message for one in found if one.code not in ("", "not_applicable")] == []
    assert [one.value for one in found] == expected
    assert len(set(expected)) > 1, "the samples must be right and wrong ones"
