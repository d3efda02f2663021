"""Send one step to 8 simulated GPUs in many ways, and compare each with one call of the whole step.

A way is PATH:SIZE, where SIZE is the samples per call. The suffix `d` adds a deadline, and `g`
makes each call a group. The paths:

    ray, http   futures of the client actor on Ray, or of the one over HTTP
    async       `AsyncHttpClient`
    hook        a trainer's async hook, over HTTP
    post        plain posts over 1,024 connections, without retries
    python      the same through the Python proxy that Serve keeps if RAY_SERVE_ENABLE_HA_PROXY=1,
                in which case the other paths over HTTP use HAProxy

The exit status is 1 if a reward is missing, or differs from that of the one call.
"""

import argparse
import asyncio
import os
import re
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import aiohttp
import psutil
import ray
from step_workload import make_step, read_sentences, save_model, simulated_service

from cluster import AsyncHttpClient, connect, rewards_of
from cluster.integrations.service import hook_service

sys.path.insert(0, str(Path(__file__).parents[2] / "tests"))

from support.link import limited_link

PYTHON_PROXY_URL = "http://127.0.0.1:8500"
SIZES = "1", "1d", "2", "8"
WAYS = [
    *(f"{path}:{size}" for path in ("ray", "http", "async") for size in SIZES),
    "hook:1",
    "post:1",
]


def read_cpu_seconds() -> Counter[str]:
    """Return the CPU time of this process and of each kind of actor."""
    seconds = Counter({"caller": time.process_time()})
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            actor = re.match(r"ray::(?:\w+:)*(\w+)", " ".join(process.cmdline()))
            times = process.cpu_times()
            other = "HAProxy" if "haproxy" in process.name() else "Ray"
            seconds[actor[1] if actor else other] += times.user + times.system
    return seconds


async def send_step(way: str, chats: list[Any], url: str, actors: dict[str, Any]) -> list[Any]:
    """Return the reward or the error of each chat."""
    path, shape = way.split(":")
    post_url = f"{PYTHON_PROXY_URL if path == 'python' else url}/v1/score"
    size = int(shape.rstrip("dg"))
    calls = [chats[start : start + size] for start in range(0, len(chats), size)]

    async def send(call: list[Any]) -> list[Any]:
        options = {
            "deadline_s": 600 if "d" in shape else None,
            "groups": [0] * len(call) if "g" in shape else None,
        }
        if path in ("post", "python"):
            body = {"conversations": [{"messages": chat} for chat in call]}
            async with session.post(post_url, json=body, raise_for_status=True) as reply:
                answer = await reply.json()
            return [entry["reward"] for entry in answer["results"]]
        return rewards_of(await scorers[path](call, **options))

    connector = aiohttp.TCPConnector(limit=1024)
    async with (
        aiohttp.ClientSession(connector=connector) as session,
        AsyncHttpClient(url) as client,
    ):
        scorers = {name: actor.score.remote for name, actor in actors.items()}
        scorers |= {"async": client.score, "hook": hook_service(url=url).score_async}
        outcomes = await asyncio.gather(*map(send, calls), return_exceptions=True)
    results = []
    for call, outcome in zip(calls, outcomes, strict=True):
        results += outcome if isinstance(outcome, list) else [outcome] * len(call)
    return results


def send_backlog(actor: Any, chats: list[Any], step_s: float) -> None:
    """Submit single futures to the sleeping service and an urgent one behind them, then wake it."""
    process = psutil.Process(ray.get(actor.__ray_call__.remote(lambda _: os.getpid())))
    ray.get(actor.sleep.remote())
    started = time.monotonic()
    futures = [actor.score.remote([chat]) for chat in chats]
    urgent = actor.score.remote([("Is it urgent?", "Yes.")], priority=1000)
    ray.get(actor.score.remote([]))  # The actor has now received all of them.
    woken = time.monotonic()
    ray.get(actor.wake.remote())
    rewards_of(ray.get(urgent))
    urgent_s = time.monotonic() - woken
    gib = process.memory_info().rss / 2**30
    rewards = rewards_of([result for [result] in ray.get(futures)])
    print(
        f"{len(rewards):,} futures: submitted in {(woken - started) / step_s:.1f}x, and scored "
        f"{(time.monotonic() - woken) / step_s:.1f}x after `wake`; the urgent one took "
        f"{urgent_s:.1f} s; the actor held {gib:.1f} GiB"
    )


def main(folder: Path) -> bool:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("vocabulary", type=Path, help="Llama 3's tokenizer.model")
    parser.add_argument("llmbar", type=Path, help="a folder with LLMBar's JSON files")
    parser.add_argument("--ways", nargs="*", default=WAYS)
    parser.add_argument("--samples", type=int, default=8192)
    parser.add_argument("--tokens", type=int, default=500, help="of each sample")
    parser.add_argument("--mbit", type=float, help="Mbit/s of a relay that carries the uploads")
    parser.add_argument("--backlog", type=int, default=0, help="futures for a sleeping service")
    parser.add_argument("--backlog-path", choices=["ray", "http"], default="ray")
    args = parser.parse_args()
    has_haproxy = os.environ.get("RAY_SERVE_ENABLE_HA_PROXY") == "1"
    if not has_haproxy and any(way.startswith("python:") for way in args.ways):
        parser.error("the path `python` needs RAY_SERVE_ENABLE_HA_PROXY=1; use `post` without it")
    tokenizer = save_model(args.vocabulary, folder)
    n_chats = max(args.samples, args.backlog)
    rollouts = make_step(tokenizer, read_sentences(args.llmbar), n_chats, args.tokens, seed=0)
    chats = [rollout.chat for rollout in rollouts]
    expected = step_s = None
    is_right = True
    with simulated_service(folder) as url, ExitStack() as stack:
        if args.mbit:
            url = stack.enter_context(limited_link(url, args.mbit * 10**6 / 8)).url
        actors = {"ray": connect(), "http": connect(url=url)}
        ray.get([actor.score.remote(chats[:256]) for actor in actors.values()])
        for way in [f"ray:{args.samples}", *args.ways]:
            cpu_before = read_cpu_seconds()
            started = time.monotonic()
            results = asyncio.run(send_step(way, chats[: args.samples], url, actors))
            seconds = time.monotonic() - started
            expected = expected or results
            step_s = step_s or seconds
            pairs = zip(results, expected, strict=True)
            wrong = [got for got, right in pairs if got != right or isinstance(got, Exception)]
            cpu_used = read_cpu_seconds() - cpu_before
            busiest = [("all", cpu_used.total()), *cpu_used.most_common(6)]
            cpu = ", ".join(f"{name} {used:.1f}" for name, used in busiest)
            print(f"{way:9} {seconds:5.1f} s {seconds / step_s:5.2f}x  CPU s: {cpu}", flush=True)
            if wrong:
                is_right = False
                print(f"{len(wrong)} results are wrong, such as {wrong[0]}")
        if args.backlog:
            send_backlog(actors[args.backlog_path], chats[: args.backlog], step_s)
    return is_right


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(0 if main(Path(temporary)) else 1)
