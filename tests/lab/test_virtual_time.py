"""The virtual clock of the tests and simulations."""

import asyncio
import time

import pytest

from cluster.lab.virtual_time import virtual_time


@pytest.mark.parametrize("delay_s", [5e-12, 1e-10, 3600])
def test_a_timer_never_fires_before_its_time(delay_s):
    async def wait_until(deadline):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(deadline - time.monotonic()):
                await asyncio.Event().wait()

    async def measure_time_left():
        deadline = time.monotonic() + delay_s
        await asyncio.gather(wait_until(deadline), asyncio.sleep(0))
        return deadline - time.monotonic()

    with virtual_time(start=1000):
        assert asyncio.run(measure_time_left()) <= 0


def test_timers_fire_on_a_machine_that_has_been_up_for_a_year():
    async def yield_until_set():
        fired = asyncio.Event()
        asyncio.get_running_loop().call_later(0, fired.set)
        for _ in range(3):
            await asyncio.sleep(0)
        return fired.is_set()

    with virtual_time(start=365 * 86_400):
        assert asyncio.run(yield_until_set())
