"""A trainer that makes seeded calls in turn and then at once, and asserts that both get the same.

Arguments: the URL of the service in `test_merging.py`, a folder, and the names of clients.
"""

import asyncio
import random
import sys
import time
from dataclasses import replace
from pathlib import Path

import httpx
import ray

import cluster

N_CALLS = 96
URL, FOLDER, *CLIENTS = sys.argv[1:]
CLIP = {"name": "clip", "parameters": {"low": 0, "high": 3}}
SHARED_OPTIONS = [{}, {}, {"priority": 2}, {"deadline_s": 500}, {"rewards": ["quality"]}]


def make_call(rng):
    n = rng.choice([1, 1, 2, 3, 4])
    texts = ["a" * rng.randrange(1, 40) for _ in range(n)]
    chats = [(rng.choice(["Hi", "Ho"]), text) for text in texts]
    options = rng.choice(SHARED_OPTIONS) | {"transforms": rng.choice([(), (), [CLIP], ["centre"]])}
    options["fields"] = [{"route": rng.choice(["chat", "both", "code"])} for _ in chats]
    if rng.random() < 0.4:
        options |= {"groups": rng.choices([0, 0, "a"], k=n), "fields": [{"route": "group"}] * n}
    if rng.random() < 0.3:
        chats[rng.randrange(n)] = rng.choice([[], 5, ("Hi", "long " * 1000), [7, 8, 10**6]])
    if rng.random() < 0.1:
        options |= rng.choice([{"strict": True}, {"rewards": ["unknown"]}, {"per_turn": True}])
    return chats, options


def describe(result):
    if isinstance(result, cluster.Score):
        return replace(result, queue_s=0, forward_s=0)
    return result.code, result.item, result.message, result.sample_fault, dict(result.components)


async def get_outcome(score, chats, options, step):
    try:
        return [describe(each) for each in await score(chats, step=step, **options)]
    except cluster.RewardError as error:
        return describe(getattr(error, "cause", error))


def read_statistics(step):
    runs = httpx.get(f"{URL}/v1/status", timeout=300).json()["runs"]
    steps = [each for run in runs if run["unit"] == "step" for each in run["steps"]]
    keys = "n_samples", "n_failed", "n_failed_by_reward", "flat_groups"
    return [[each[key] for key in keys] for each in steps if each["first"] == step]


async def compare(score, seed):
    rng = random.Random(seed)
    calls = [make_call(rng) for _ in range(N_CALLS)]
    steps = 2 * seed, 2 * seed + 1
    alone = [await get_outcome(score, *call, steps[0]) for call in calls]
    merged = await asyncio.gather(*(get_outcome(score, *call, steps[1]) for call in calls))
    for call, one, other in zip(calls, alone, merged, strict=True):
        assert one == other, f"{call!r:.600}\n{one}\n{other}"
    assert sum(isinstance(each[0], cluster.Score) for each in alone) > N_CALLS / 3
    end = time.monotonic() + 120
    while True:
        one, other = map(read_statistics, steps)
        if one and one == other:
            return
        assert time.monotonic() < end, (one, other)
        await asyncio.sleep(0.5)


async def check_slow_samples(score):
    """Calls that hang, expire or are cancelled leave the others of their request alone."""
    hold = Path(FOLDER, "hold")
    hold.touch()
    fine = {"route": "chat"}
    held = {"route": "code", "hold": str(hold)}

    def start(*rows, **options):
        call = score([("Hi", "abc")] * len(rows), fields=rows, **options)
        return call if isinstance(call, ray.ObjectRef) else asyncio.create_task(call)

    slow = start(fine, held)
    cancelled = start(held, held)
    quick = start(fine, fine)
    expiring = [start(held, deadline_s=1) for _ in range(2)]
    reward, _ = cluster.rewards_of(await quick)
    ray.cancel(cancelled) if isinstance(cancelled, ray.ObjectRef) else cancelled.cancel()
    for [late] in await asyncio.gather(*expiring):
        assert late.code == "deadline_exceeded"
        assert late.item == 0
    hold.unlink()
    assert cluster.rewards_of(await slow) == [reward, 3]


async def main(scorers):
    for seed, score in enumerate(scorers):
        print(CLIENTS[seed], file=sys.stderr)
        await compare(score, seed)
        await check_slow_samples(score)


print(cluster.__file__)
on_ray = cluster.connect()
makers = {
    "async http": lambda: cluster.AsyncHttpClient(URL).score,
    "async ray": lambda: cluster.AsyncRewardService().score,
    "futures http": lambda: cluster.connect(url=URL).score.remote,
    "futures ray": lambda: on_ray.score.remote,
}
asyncio.run(main([makers[name]() for name in CLIENTS]))
