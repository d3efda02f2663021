"""Pausing the thread of Serve's handles while a process leaves Ray."""

import asyncio
import threading
import time

import pytest
from ray.serve._private.router import SingletonThreadRouter

from cluster.runtime.ray_patches import pause_routers


@pytest.fixture
def router_loop(monkeypatch):
    loop = asyncio.new_event_loop()
    monkeypatch.setattr(SingletonThreadRouter, "_asyncio_loop", loop)
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


def test_a_request_after_the_pause_is_not_cancelled(router_loop):
    with pause_routers():
        router_loop.call_soon_threadsafe(time.sleep, 0.1)  # a callback that arrives meanwhile
    request = asyncio.run_coroutine_threadsafe(asyncio.sleep(0.1, "answer"), router_loop)
    assert request.result() == "answer"


def test_a_task_that_is_created_just_before_the_pause_does_not_start_after_it(router_loop):
    async def report():
        reports.append("metrics")

    def update():
        router_loop.create_task(report())

    def queue_update():
        router_loop.call_soon(update)
        is_busy.set()
        time.sleep(0.2)  # The pause is queued meanwhile, so both run in the loop's next round.

    reports = []
    is_busy = threading.Event()
    router_loop.call_soon_threadsafe(queue_update)
    is_busy.wait()
    with pause_routers():
        reports.clear()
    assert not reports
