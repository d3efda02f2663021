"""A command that has used Serve's handles disconnects from Ray without crashing."""

import os

import pytest
from support.serve_command import python

PROGRAM = """
import ray
from ray.serve._private.router import SingletonThreadRouter
from cluster.launch.serve.foreground import _leave_ray
from cluster.runtime.ray_session import join

def poll():
    ray.put(0)
    loop.call_later(0.001, poll)

join(quiet=True)
loop = SingletonThreadRouter._get_singleton_asyncio_loop("unknown")
loop.call_soon_threadsafe(poll)
{}
print("left")
"""
LATE_UPDATE = """
import queue, time, ray
from unittest.mock import patch
from ray.serve._private.long_poll import LongPollClient, LongPollHost
from ray.serve._private.router import SingletonThreadRouter
from cluster.runtime.ray_session import join, leave

def update_and_shut_down(shut_down=ray.shutdown):
    seen = client.snapshot_ids["key"]
    host.notify_changed.remote({"key": "late"})
    while client.snapshot_ids["key"] == seen:
        time.sleep(0.01)
    shut_down()

join(quiet=True)
loop = SingletonThreadRouter._get_singleton_asyncio_loop("unknown")
host = ray.remote(num_cpus=0)(LongPollHost).remote()
ray.get(host.notify_changed.remote({"key": "early"}))
updates = queue.Queue()
client = LongPollClient(host, {"key": updates.put}, loop, "handle")
updates.get()
with patch("ray.shutdown", update_and_shut_down):
    leave()
print(f"connected: {ray.is_initialized()}, late updates: {updates.qsize()}")
"""


@pytest.mark.ray
@pytest.mark.parametrize("ending", ["_leave_ray()", ""], ids=["serve", "status"])
def test_a_command_leaves_ray_while_the_thread_of_its_handles_is_polling(ray_cluster, ending):
    env = os.environ | {"RAY_ADDRESS": ray_cluster.address}
    assert "left" in python("-c", PROGRAM.format(ending), env=env)


@pytest.mark.ray
def test_an_update_that_arrives_while_a_process_leaves_does_not_call_ray_again(ray_cluster):
    env = os.environ | {"RAY_ADDRESS": ray_cluster.address}
    assert "connected: False, late updates: 0" in python("-c", LATE_UPDATE, env=env)
