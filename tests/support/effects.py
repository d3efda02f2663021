"""Steps of a composite reward for a `Watched` job, and the definitions of their figures."""

from itertools import permutations
from statistics import covariance, fmean, variance

import numpy as np
from support.runs import score

from cluster.config import ClusterConfig
from cluster.config.loader import parse_config
from cluster.data.trainer_values import add_trainer_rewards
from cluster.errors import TooLong
from cluster.rewards.plan import RewardPlan, make_failed_component, make_model_component
from cluster.types import Component

QUALITY = {"model": True, "clip": [-10, 10], "weight": 0.02, "if_failed": -10}


def define(term, total, own):
    """Return the figures of one term, given a row for each group."""
    moments = [(covariance(a, b), variance(b)) for a, b in zip(term, total, strict=True)]
    moments = [(c, v) for c, v in moments if v > 1e-12]
    orders = [
        0.5 if a[i] == a[j] else float(a[i] > a[j])
        for a, labels in zip(term, own, strict=True)
        for i, j in permutations(range(len(a)), 2)
        if labels[i] > labels[j]
    ]
    return {
        "influence": fmean(c / v for c, v in moments),
        "centred_influence": sum(c for c, _ in moments) / sum(v for _, v in moments),
        "agreement": fmean(orders),
        "n_pairs": len(orders),
    }


def make_plan(**rewards):
    return RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))


def make_component(name, value):
    if value is None:
        return make_failed_component("model", TooLong("the chat is too long"))
    if name == "quality":
        return make_model_component(score(float(value)))
    return Component(float(value), "rule regex")


async def send(job, plan, step, own, call_size=10**6, text="Answer", attempt="", **values):
    """Send a step in shuffled calls. `own` and each of `values` have a row for each group."""
    places = [(g, i) for g, row in enumerate(own) for i in range(len(row))]
    np.random.default_rng(step).shuffle(places)
    for start in range(0, len(places), call_size):
        part = places[start : start + call_size]
        results = []
        for g, i in part:
            components = {name: make_component(name, rows[g][i]) for name, rows in values.items()}
            results.append(plan.compose_score(score(0.0), components, plan.get_weights(None)))
        fields = add_trainer_rewards((), [own[g][i] for g, i in part], len(part))
        chats = [(f"Question {g}", f"{text} {i}") for g, i in part]
        options = {"step": step, "fields": fields, "job_name": "grpo", "attempt": attempt}
        await job.call(chats, results, plan=plan, **options)
