"""A command that has used Serve's handles disconnects from Ray without crashing."""

import os

import pytest
from support.serve_command import python

PROGRAM = """
import ray
from ray.serve._private.router import SingletonThreadRouter
from cluster.serving.deployment.foreground import _leave_ray

def poll():
    ray.put(0)
    loop.call_later(0.001, poll)

ray.init(log_to_driver=False)
loop = SingletonThreadRouter._get_singleton_asyncio_loop("unknown")
loop.call_soon_threadsafe(poll)
_leave_ray()
print("left")
"""


@pytest.mark.ray
def test_serve_leaves_ray_while_the_thread_of_its_handles_is_polling(ray_cluster):
    assert "left" in python("-c", PROGRAM, env=os.environ | {"RAY_ADDRESS": ray_cluster.address})
