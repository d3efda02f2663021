"""The trainer of `check_upgrade.py`: `upgrade_trainer.py ACTION URL KEY`.

It prints a line for each scoring call: the route, and the rewards or the error.
"""

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import numpy as np
import ray

import cluster
from cluster.integrations import trl

ACTION, URL, KEY = sys.argv[1:]
CHATS = [(f"What is {i} + 5?", str(i + 5) if i % 2 else "I do not know.") for i in range(8)]
HEAD = {"score.weight": np.random.default_rng(0).normal(size=(1, 128)).astype(np.float32)}
LIMIT_S = 3600
END = time.monotonic() + LIMIT_S


def call(route, score, step):
    try:
        result = score(step)
    except Exception as error:
        result = repr(error)
    sys.stdout.write(f"CALL {json.dumps([route, result])}\n")
    sys.stdout.flush()


def through(client):
    return lambda step: [each.reward for each in client.score(CHATS, strict=True, step=step)]


def through_actor(actor):
    return ray.get(actor.rewards.remote(CHATS))[0]


def train():
    """Score by three routes until the file `stop` exists."""

    def keep_scoring(route, score):
        for n_calls in count():
            if Path("stop").exists() or time.monotonic() > END:
                return
            call(route, score, step=n_calls // 4)
            time.sleep(0.4)

    actor = ray.get_actor("reward", namespace="reward-cluster")
    routes = {
        "http": through(cluster.HttpClient(URL, KEY, patience_s=LIMIT_S)),
        "ray": through(cluster.RewardService(patience_s=LIMIT_S)),
        "handle": lambda _: through_actor(actor),
    }
    with ThreadPoolExecutor() as pool:
        list(pool.map(keep_scoring, routes, routes.values()))


def score_once():
    """Make a first call by each route. One of them leaves a detached actor."""
    prompts, completions = zip(*CHATS, strict=True)
    routes = {
        "http": lambda step: through(cluster.HttpClient(URL, KEY))(step),
        "ray": lambda step: through(cluster.RewardService())(step),
        "detached": lambda _: through_actor(cluster.connect(name="kept", detached=True)),
        "hook": lambda _: trl.reward_func(failed=-1.0)(prompts=prompts, completions=completions),
    }
    for route, score in routes.items():
        call(route, score, step=0)


def publish():
    cluster.RewardService().update_weights(HEAD, "published", partial=True)


def leave_traces():
    """Leave a history, a detached actor, published weights and a sleep."""
    score_once()
    score = through(cluster.HttpClient(URL, KEY))
    for step in range(1, 4):
        score(step)
    publish()
    cluster.RewardService().sleep()


if __name__ == "__main__":
    ray.init(log_to_driver=False)
    globals()[ACTION]()
