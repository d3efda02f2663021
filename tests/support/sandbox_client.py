"""Reward functions that stand in for the client of a sandbox. The row's fields script it."""

import asyncio
import os
import random
import time
from pathlib import Path


def _connect(response, log, resets):
    """Count the run in the file `log`, and fail with the probability `resets`."""
    n_runs = 0
    if log:
        with open(log, "a") as file:
            file.write(".")
            n_runs = file.tell()
    if random.Random(f"{response} {n_runs}").random() < resets:
        raise ConnectionResetError("the sandbox reset the connection")


async def run_async(response, messages, hold="", log="", resets=0.0, **_):
    """Return the response's length, once the file `hold` is gone."""
    _connect(response, log, resets)
    while os.path.exists(hold):
        await asyncio.sleep(0.02)
    return len(response)


def run(response, messages, hold="", log="", resets=0.0, **_):
    _connect(response, log, resets)
    while os.path.exists(hold):
        time.sleep(0.02)
    return len(response)


def reset_every_third(response, messages):
    with open(os.environ["SANDBOX_LOG"], "a") as file:
        file.write(".")
        if file.tell() % 3 == 0:
            raise ConnectionResetError("the sandbox reset the connection")
    return 1


async def run_group(completions, hold=(), **_):
    while any(os.path.exists(path or "") for path in hold):
        await asyncio.sleep(0.02)
    return [len(str(each)) for each in completions]


_cores = asyncio.Semaphore(4)


async def run_queued(response, log, **_):
    """Wait for one of four cores, and use it for 0.3 s."""
    _connect(response, log, 0)
    async with _cores:
        await asyncio.sleep(0.3)
    return len(response)


def raise_status(response, library, **_):
    """Raise what `library` raises for the HTTP status in `response`."""
    status = int(response)
    if library == "aiohttp":
        import aiohttp

        request = aiohttp.RequestInfo("http://sandbox", "POST", {}, "http://sandbox")
        raise aiohttp.ClientResponseError(request, (), status=status)
    if library == "httpx":
        import httpx

        httpx.Response(status, request=httpx.Request("POST", "http://sandbox")).raise_for_status()
    if library == "requests":
        import requests

        reply = requests.Response()
        reply.status_code = status
        reply.raise_for_status()
    from urllib.error import HTTPError

    raise HTTPError("http://sandbox", status, "", {}, None)


def run_behind_gateway(response, log, status, share=0.0, down="", **_):
    """Raise `status` for an endless program, for a `share` of all, and while `down` exists."""
    _connect(response, log, 0)
    is_unlucky = random.Random(os.path.getsize(log)).random() < share
    if response == "endless" or is_unlucky or os.path.exists(down):
        raise_status(status, "urllib")
    return len(response)


async def run_behind_gateway_async(response, log, status, share=0.0, down="", **_):
    return run_behind_gateway(response, log, status, share, down)


def run_code(response, down, fault, name="", **_):
    """Give prose, and code without `name`, a reward without the sandbox, and other code 1.

    While `down` exists, that code meets `fault`.
    """
    if response.startswith("prose") or name not in response:
        return 0
    if response.startswith("half"):
        return 0.5
    if response == "broken" or os.path.exists(down):
        if fault == "refused":
            raise ConnectionRefusedError("this row's sandbox is gone")
        if fault == "gateway":
            raise_status(502, "urllib")
        if fault == "crash":
            os._exit(1)
        raise ValueError("the sandbox gave no result")
    return 0.9 if response == "slow code" else 1


async def run_code_async(response, down, fault, name="", **_):
    return run_code(response, down, fault, name)


REWARDS_BY_ROLLOUT = {}
FAILED_ROLLOUTS = set()


def run_once_per_rollout(response, rollout, **_):
    """Cache each rollout's reward. The first attempt of the rollout "unlucky" gets status 502."""
    if rollout == "unlucky" and rollout not in FAILED_ROLLOUTS:
        FAILED_ROLLOUTS.add(rollout)
        raise_status(502, "urllib")
    return REWARDS_BY_ROLLOUT.setdefault(rollout, float(response == "right"))


async def run_held_or_fail(response, hold="", log="", **_):
    if response == "endless":
        raise_status(504, "urllib")
    try:
        return await run_async(response, [], hold, log)
    except asyncio.CancelledError:
        if log:
            Path(f"{log}.cancelled").touch()
        raise


def run_held_or_fail_sync(response, hold="", log="", **_):
    return asyncio.run(run_held_or_fail(response, hold, log))
