"""A trainer that evaluates each line of the pipe `orders`, and writes the result to `results`."""

import json
import os
import signal
import traceback

STARTED_WITH = dict(os.environ)
SIGNALS = []
PENDING = []


def hook(response="Hello", **options):
    from cluster.integrations.trl import reward_func

    return reward_func(**options)(prompts=["Hi"], completions=[response])[0]


def futures(responses=("Hello",)):
    import ray

    from cluster import connect, rewards_of

    return rewards_of(ray.get(connect().score.remote([("Hi", each) for each in responses])))


def submit(responses):
    """Return once the first of the responses has its reward."""
    import ray

    from cluster import connect

    client = connect()
    PENDING[:] = [client.score.remote([("Hi", each)]) for each in responses]
    ray.wait(PENDING)


def collect():
    import ray

    return [results[0].reward for results in ray.get(PENDING)]


def on_each_node(function, *args):
    import ray

    if not ray.is_initialized():
        ray.init()
    task = ray.remote(num_cpus=0)(function)
    nodes = [{"ray.io/node-id": node["NodeID"]} for node in ray.nodes() if node["Alive"]]
    return ray.get([task.options(label_selector=node).remote(*args) for node in nodes])


def main(folder):
    import cluster

    for number in (signal.SIGUSR1, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: SIGNALS.append(number))
    with open(os.open(f"{folder}/orders", os.O_RDWR)) as orders:
        print("The trainer has started.", flush=True)
        for line in orders:
            try:
                result = eval(line, globals() | {"cluster": cluster})
            except Exception:
                result = traceback.format_exc()
            with open(f"{folder}/results", "a") as results:
                print(json.dumps(result), file=results)
