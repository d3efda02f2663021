"""A trainer that keeps scoring through its job's actor, the named actor and HTTP.

Usage: steady_trainer.py RAY_ADDRESS URL. Each call prints a line of JSON. The first error or wrong
reward ends the program.
"""

import itertools
import json
import os
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

import ray

from cluster import HttpClient, connect, rewards_of
from cluster.serving.replica.backends import fake_reward


def locate(_):
    context = ray.get_runtime_context()
    role = context.get_node_labels().get("reward-cluster/role")
    return {"node": context.get_node_id(), "role": role}


def keep_scoring(name, score, actor=None):
    try:
        for i in itertools.count():
            ids = [7, len(name), *divmod(i, 250), 7]
            start = time.monotonic()
            assert list(score([ids])) == [fake_reward(ids, "r1")]
            call = {"client": name}
            if actor is not None:
                call |= ray.get(actor.__ray_call__.remote(locate))
            call["wait_s"] = time.monotonic() - start
            os.write(1, f"{json.dumps(call)}\n".encode())
            time.sleep(0.5)
    except BaseException:
        traceback.print_exc()
        os._exit(1)


if __name__ == "__main__":
    ray.init(sys.argv[1], log_to_driver=False, logging_level="ERROR")
    own = connect()
    named = ray.get_actor("reward", namespace="reward-cluster")
    http = HttpClient(sys.argv[2], os.environ["REWARD_API_KEY"])
    with ThreadPoolExecutor(3) as threads:
        threads.submit(keep_scoring, "job", lambda c: rewards_of(ray.get(own.score.remote(c))), own)
        threads.submit(keep_scoring, "named", lambda c: ray.get(named.rewards.remote(c))[0], named)
        threads.submit(keep_scoring, "http", lambda c: rewards_of(http.score(c)))
