"""A client actor under load while Serve ends and starts again: a program with a Ray of its own."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
import ray
from ray import serve

from cluster import Score, connect
from cluster.serving.app import build


@pytest.mark.ray
def test_pending_futures_end_with_rewards_though_serve_has_ended_and_started_again():
    subprocess.run([sys.executable, __file__], timeout=1200, check=True)


def start():
    # 2 ms a token: some calls are under way at any time.
    replica = {"backend": "sleep", "fake_gpu": {"flops_per_token": 2e-3, "flops": 1.0}}
    app = build({"engine": {"model": "tiny", "device": "cpu"}, "replica": replica})
    serve.start(proxy_location="Disabled")
    serve.run(app, name="reward", route_prefix=None)


def restart(client):
    ray.get(client.score.remote([[7]]), timeout=300)
    serve.shutdown()
    start()


if __name__ == "__main__":
    ray.init("local", num_cpus=4, include_dashboard=False, object_store_memory=100 * 2**20)
    start()
    client, calls = connect(), []
    ray.get(client.ready.remote(300))
    restarting = ThreadPoolExecutor().submit(restart, client)
    while wait([restarting], 0.05).not_done:
        calls.append(client.score.remote([[5, *divmod(len(calls), 250), 7]] * 4))
    restarting.result()
    answers = ray.get([*calls, client.score.remote([[7, 7]])], timeout=300)
    ray.shutdown()
    errors = {repr(item) for answer in answers for item in answer if not isinstance(item, Score)}
    assert not errors, errors
