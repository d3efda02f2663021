"""A trainer of the last release that scores by three routes until the file `stop` exists.

It prints a line for each call: the route, and the rewards or the error.
"""

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import ray

import cluster

CHATS = [(f"What is {i} + 5?", str(i + 5) if i % 2 else "I do not know.") for i in range(8)]
END = time.monotonic() + 1800


def train(route, score):
    for call in count():
        if Path("stop").exists() or time.monotonic() > END:
            return
        try:
            result = score(call // 4)
        except Exception as error:
            result = repr(error)
        sys.stdout.write(f"CALL {json.dumps([route, result])}\n")
        sys.stdout.flush()
        time.sleep(0.4)


def through(client):
    return lambda step: [each.reward for each in client.score(CHATS, strict=True, step=step)]


if __name__ == "__main__":
    ray.init(log_to_driver=False)
    actor = ray.get_actor("reward", namespace="reward-cluster")
    routes = {
        "http": through(cluster.HttpClient(*sys.argv[1:])),
        "ray": through(cluster.RewardService()),
        "handle": lambda _: ray.get(actor.rewards.remote(CHATS))[0],
    }
    with ThreadPoolExecutor() as pool:
        list(pool.map(train, routes, routes.values()))
