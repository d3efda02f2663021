"""Reward functions that record their calls in `folder`, and wait while it has a file `hold`."""

import asyncio
import json
import time
from pathlib import Path


def record(folder, value):
    with Path(folder, "calls").open("a") as file:
        print(json.dumps(value), file=file)


def list_calls(folder):
    file = Path(folder, "calls")
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def wait(folder):
    while Path(folder, "hold").exists():
        time.sleep(0.01)


async def until(condition):
    async with asyncio.timeout(300):
        while not condition():
            await asyncio.sleep(0.01)


async def let_calls_queue():
    """Give the calls that have been started the turns of the event loop in which they queue."""
    for _ in range(20):
        await asyncio.sleep(0)


def blocking(response, folder):
    record(folder, response)
    wait(folder)
    return 1.0


async def awaited(response, folder):
    record(folder, response)
    while Path(folder, "hold").exists():
        await asyncio.sleep(0.01)
    return 1.0
