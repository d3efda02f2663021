"""Functions that a service may call for rewards. They do what the row's field `do` says."""

import asyncio
import json
import os
import resource
import subprocess
import sys
import time
from functools import cache

from cluster.errors import ScoringFailed

arrived = []


class CannotBeUnpickled(ScoringFailed):
    def __init__(self):
        super().__init__("refused")


def as_asked(response, messages, do="length", outage_file="", **_):
    if do == "hang up":
        os.closerange(3, 100)
    if do in ("hang", "hang up") or os.path.exists(outage_file):
        time.sleep(600)
    if do == "die":
        os._exit(3)
    if do == "exit":
        raise SystemExit
    if do == "ask a server":
        raise RuntimeError("no verdict") from ConnectionRefusedError()
    if do == "find the server busy":
        raise ConnectionError
    if do == "break a pipe":
        raise BrokenPipeError
    if do == "refuse":
        raise CannotBeUnpickled
    if do == "grow":
        return len(bytearray(2**33))
    numbers = {"length": len(response), "prompt": len(messages[-1]["content"]), "true": True}
    return (numbers | {"text": "1", "none": None, "nan": float("nan")})[do]


async def awaited(response, do="length", **row):
    arrived.append(response)
    while do == "wait for 60" and len(arrived) < 60:
        await asyncio.sleep(0.01)
    if do == "time out upstream":
        raise TimeoutError
    if do == "need the process alone":
        n_arrived = len(arrived)
        await asyncio.sleep(0)
        await asyncio.sleep(600 * (len(arrived) - n_arrived))
    return as_asked(response, do="hang" if do == "hang" else "length", **row)


def passes_on(response, kind, **_):
    raise ScoringFailed("another service failed", kind=kind)


def difference(response, messages, answer):
    return int(response) - int(answer)


def nesting(response, messages, depth=0):
    return nesting(response, messages, depth) if response == "[" or depth else 0


def nested_json(response, messages, parsed):
    for text in (*(message["content"] for message in messages[1:]), parsed.reasoning or "0"):
        json.loads(text)
    return json.loads(response)["reward"]


def matches_answer(response, messages, parsed, answer):
    return parsed.answer == answer


def sandboxed(response, messages, outage_file, crash):
    if response == "no code":
        return 0
    if not os.path.exists(outage_file):
        return 1
    if crash:
        os._exit(3)
    raise ValueError("status 503")


def rate_limited(response, messages):
    arrived.append(response)
    if len(arrived) % 2:
        raise ValueError("status 429")
    return 1


def stalls_once(response, messages):
    """Hang the first time on the response `stall PATH`, as in a short outage of a backend."""
    if response.startswith("stall ") and not os.path.exists(marker := response.partition(" ")[2]):
        os.mkdir(marker)
        time.sleep(600)
    return 1


def leaks(response, messages):
    arrived.append(bytearray(2**25))
    time.sleep(0.1)
    return 1


def swallows_errors(response, **_):
    try:
        if response == "child":
            code = "import time; held = bytearray(2**28); time.sleep(600)"
            subprocess.run([sys.executable, "-c", code], check=True)
        if response == "self":
            arrived.append(bytearray(2**28))
            time.sleep(600)
        resource.setrlimit(resource.RLIMIT_DATA, (2**40, 2**40))
    except Exception:
        return 0
    return 1


async def swallows_errors_async(response, **_):
    return swallows_errors(response)


_load = cache(lambda: time.sleep(3))


def loads_late(response, **_):
    if response != "early":
        _load()
    if response == "fail":
        raise ConnectionRefusedError
    return 1


async def loads_late_async(response, **_):
    return await asyncio.to_thread(loads_late, response)


async def waits_for_file(response, **_):
    """Announce the path `response` as started or cancelled, and wait until it exists."""
    os.makedirs(f"{response}.started", exist_ok=True)
    try:
        while not os.path.exists(response):
            await asyncio.sleep(0.01)
    except asyncio.CancelledError:
        os.makedirs(f"{response}.cancelled", exist_ok=True)
        return 0
    return 1


def quoting(response, **_):
    raise ValueError(f"cannot parse {response}")


def hangs_on_code(response, messages):
    return time.sleep(600) if response.startswith("code") else 0
