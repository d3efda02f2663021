"""Measures what recording costs on real Ray with simulated GPUs: throughput, CPU time and memory.

Two applications differ only in `recording.folder`, and take turns. Then one job runs ten times
as many steps as its history has entries, and the batcher's memory is read along the way.

A step has 256 samples, and each application has one simulated replica as fast as four H200s. The
ratios are the median and range of five rounds, on two cores of an Intel Xeon at 2.0 GHz.

measure                                                              result
-------------------------------------------------------------------  --------------------------
throughput, relative to no recording                                 0.985 (0.958 to 1.031)
CPU time of the client actor and the batcher, likewise               1.10 (0.99 to 1.25)
the batcher's private memory after 300, 1,500 and 3,000 small steps  146.4, 161.2 and 162.1 MiB
"""

from __future__ import annotations

import itertools
import random
import statistics
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import click
import psutil
from ray import serve

from cluster import ClusterConfig, RewardService, rewards_of
from cluster.config.loader import parse_config
from cluster.lab.chaos.processes import find_pids
from cluster.serving.app import assemble
from cluster.serving.deployment.local_cluster import local_ray
from cluster.serving.status.status import snapshot

WORDS = ["the", "sea", "is", "red", "and", "bread", "never", "runs", "small", "light"]
GROUP_SIZE = 8


def generate_steps(n_groups: int, n_words: int) -> Iterator[list[tuple[str, str]]]:
    """Yield the samples of one step after another."""
    rng = random.Random(0)
    while True:
        prompts = [" ".join(rng.choices(WORDS, k=n_words // 4)) for _ in range(n_groups)]
        yield [(p, " ".join(rng.choices(WORDS, k=n_words))) for p in prompts * GROUP_SIZE]


def find_processes(app: str) -> list[psutil.Process]:
    """Return the application's batcher and then all client actors."""
    return [psutil.Process(pid) for role in ("Batcher", "Client") for pid in find_pids(role, app)]


def measure_cpu_s(app: str) -> float:
    """Return the CPU time of the processes that record."""
    return sum(sum(process.cpu_times()[:2]) for process in find_processes(app))


@click.command()
@click.option("--rounds", default=5, show_default=True)
@click.option("--gpus", default=4, show_default=True, help="Simulated H200s, as one replica.")
@click.option("--steps", default=300, show_default=True, help="The shorter run's steps.")
def main(rounds: int, gpus: int, steps: int) -> None:
    """Print the ratios with and without recording, and the batcher's memory."""
    with tempfile.TemporaryDirectory() as folder, local_ray(num_cpus=4):
        services: dict[str, Any] = {}
        for app, recording in (("off", {}), ("on", {"folder": folder, "max_mib": 8})):
            replica = {"backend": "sleep", "fake_gpu": {"flops": 6e14 * gpus}}
            values = {"engine": {"device": "cpu"}, "replica": replica, "recording": recording}
            config = parse_config(ClusterConfig, values | {"scheduler": {"dedupe_s": 0}})
            serve.run(assemble(config), name=app, route_prefix=None)
            services[app] = RewardService(app)
        numbers = {app: itertools.count() for app in services}
        large = generate_steps(32, 400)
        speeds = []
        cpu_ratios = []
        for i in range(rounds + 1):
            batches = list(itertools.islice(large, 6))
            wall_s = {}
            cpu_s = {}
            for app in sorted(services, reverse=bool(i % 2)):
                cpu_s[app] = -measure_cpu_s(app)
                started = time.perf_counter()
                for batch in batches:
                    rewards_of(services[app].score(batch, step=next(numbers[app])))
                wall_s[app] = time.perf_counter() - started
                time.sleep(3)  # The last step is reported and written.
                cpu_s[app] += measure_cpu_s(app)
            if i:  # The first round warms up.
                speeds.append(wall_s["off"] / wall_s["on"])
                cpu_ratios.append(cpu_s["on"] / cpu_s["off"])
        for name, ratios in (("throughput", speeds), ("CPU time", cpu_ratios)):
            spread = f"{min(ratios):.3f} to {max(ratios):.3f}"
            click.echo(f"{name} with recording: {statistics.median(ratios):.3f} ({spread})")
        for n, batch in enumerate(itertools.islice(generate_steps(2, 20), 10 * steps), 1):
            rewards_of(services["on"].score(batch, step=next(numbers["on"])))
            if n in (steps, 5 * steps, 10 * steps):
                time.sleep(3)
                mib = find_processes("on")[0].memory_full_info().uss / 2**20
                click.echo(f"after {n} steps: batcher {mib:.1f} MiB, {snapshot('on').recording}")


if __name__ == "__main__":
    main()
