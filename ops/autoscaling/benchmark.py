"""Compares autoscaling policies in virtual time: `python ops/autoscaling/benchmark.py`.

It prints a Markdown table, and exits with 1 if the shipped config misses a target, as it may in a
short run. Each pair is the seconds waited / the GPU-seconds held per step, from the fourth step on.
Steady calls show the wait of each call, and the GPU-seconds per 600 s.

Steps have 4M tokens, and their pauses vary by ±10%. A replica scores 40,000 tokens/s and starts in
60 s, and there are at most 8. The policy that knows the future has the fewest replicas for 25 s
ready exactly during each step.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from statistics import mean
from typing import Any

import click
import yaml
from simulation import (
    CALL_TOKENS,
    MAX_REPLICAS,
    Result,
    ServeController,
    Service,
    Step,
    Workload,
    know_the_future,
)

SHIPPED = Path(__file__).resolve().parents[2] / "serve_config.yaml"
STEP_TOKENS = 4_000_000
TOLERANCE = 1.05
AHEAD = "ahead of steps"
QUEUE = "queue only"
FUTURE = "knows the future"
FIXED = [f"fixed {n}" for n in range(1, MAX_REPLICAS + 1)]

FIRST_ROW = "600 s pauses"
FROM_ZERO = "600 s pauses, `min_replicas: 0`"
STEADY = "steady calls"
RANDOM = "random bursts"
LIMITS = {FIRST_ROW: (25, 1400), FROM_ZERO: (25, 900)}
"""The most seconds waited and GPU-seconds held per step."""


def make_workloads(seed: int, n_steps: int) -> dict[str, Workload]:
    """Return each row's workload. Every pause varies by 10% in both directions."""
    rng = random.Random(seed)

    def step(pause_s: float, tokens: float = STEP_TOKENS, spread_s: float = 0.0) -> Step:
        offsets_s = [rng.uniform(0, spread_s) for _ in range(max(1, round(tokens / CALL_TOKENS)))]
        return Step(pause_s * rng.uniform(0.9, 1.1), sorted(offsets_s))

    def job(pause_s: float, n: int = n_steps, **options: float) -> list[Step]:
        return [step(pause_s, **options) for _ in range(n)]

    def alone(steps: list[Step], **options: Any) -> Workload:
        return Workload({"a": steps}, **options)

    evaluated = []
    for i, each in enumerate(job(600), 1):
        evaluated += [each, step(120, STEP_TOKENS / 2)] if i % 10 == 0 else [each]
    lengthening = [step(600 * 1.03**i, STEP_TOKENS * 1.03**i) for i in range(n_steps)]
    irregular = [
        step(rng.expovariate(1 / 600), STEP_TOKENS * rng.uniform(0.25, 1.75))
        for _ in range(3 * n_steps)
    ]
    regular = alone(job(600))
    return {
        FIRST_ROW: regular,
        FROM_ZERO: replace(regular, min_replicas=0),
        "30 s pauses": alone(job(30)),
        "120 s pauses": alone(job(120)),
        "1,800 s pauses": alone(job(1800)),
        "streamed over 60 s": alone(job(540, spread_s=60)),
        "streamed over 300 s": alone(job(300, spread_s=300)),
        "two jobs, 600 and 410 s": Workload({"a": job(600), "b": job(410, n_steps * 3 // 2)}),
        "steps lengthen by 3%": alone(lengthening),
        "evaluation every tenth step": alone(evaluated),
        "170 s to start": replace(regular, start_s=170),
        "dies during a step": alone([*job(600, n_steps - 1), step(600, STEP_TOKENS / 3)]),
        STEADY: alone(job(0, 10, tokens=15 * STEP_TOKENS, spread_s=600), per_call=True),
        RANDOM: alone(irregular),
    }


def make_policy(name: str, **changes: float) -> Callable[[Service], int]:
    """Return the policy `name`. `changes` replace the `policy_kwargs` of the shipped config."""
    app = yaml.safe_load(SHIPPED.read_text())["applications"][0]
    replica, batcher = (block["autoscaling_config"] for block in app["deployments"])
    options = app["autoscaling_policy"]["policy_kwargs"] | changes
    if name == AHEAD:
        return ServeController(replica, batcher, options)
    if name == QUEUE:  # the config of earlier releases
        return ServeController({"upscale_delay_s": 10, "downscale_delay_s": 300}, {}, {})
    if name == FUTURE:
        return know_the_future(options["acceptable_wait_s"])
    return lambda _: FIXED.index(name) + 1


def measure(workloads: list[Workload], policy: str, **changes: float) -> Result:
    """Return the mean wait and GPU-seconds over `workloads`, and the maxima of the rest."""
    results = []
    for workload in workloads:
        if policy in FIXED:
            workload = replace(workload, min_replicas=FIXED.index(policy) + 1)
        linger_s = 3 * find_period_s(workload) + 400 if policy == AHEAD else 0.0
        results.append(Service(workload, make_policy(policy, **changes)).run(linger_s))
    waits, max_waits, gpu_s, releases = zip(*results, strict=True)
    return Result(mean(waits), max(max_waits), mean(gpu_s), max(releases))


def find_period_s(workload: Workload) -> float:
    """Return the longest mean time between two steps of a job, without the time that it waits."""
    jobs = workload.jobs.values()
    return max(mean(step.pause_s + max(step.offsets_s) for step in steps[-8:]) for steps in jobs)


def find_misses(row: str, workload: Workload, results: Mapping[str, Result]) -> Iterator[str]:
    """Yield each target that the shipped config misses in this row."""
    ours = results[AHEAD]
    if row in (STEADY, RANDOM):
        before = results[QUEUE]
        if ours.wait_s > TOLERANCE * before.wait_s or ours.gpu_s > TOLERANCE * before.gpu_s:
            yield f"{row}: worse than {QUEUE}"
        return
    if row in LIMITS and (ours.wait_s > LIMITS[row][0] or ours.gpu_s > LIMITS[row][1]):
        yield f"{row}: exceeds {LIMITS[row][0]} s or {LIMITS[row][1]} GPU-seconds"
    for name in (QUEUE, *FIXED):
        other = results[name]
        if ours.wait_s > TOLERANCE * other.wait_s and ours.gpu_s > TOLERANCE * other.gpu_s:
            yield f"{row}: {name} is better on both measures"
    if ours.release_s > 2 * find_period_s(workload):
        yield f"{row}: not back at the minimum within two periods"


def format_row(row: str, results: Mapping[str, Result]) -> str:
    """Return a line of the table. Its fixed count is the smallest that waits no longer."""
    ours = results[AHEAD]
    future = results[FUTURE]
    fixed = next((n for n in FIXED if results[n].wait_s <= TOLERANCE * ours.wait_s), FIXED[-1])
    cells = [f"{results[n].wait_s:.1f} / {results[n].gpu_s:,.0f}" for n in (AHEAD, QUEUE, fixed)]
    cells[-1] += f" ({fixed.split()[1]})"
    ratio = ours.gpu_s / future.gpu_s
    cells += [f"{future.wait_s:.1f} / {future.gpu_s:,.0f}", f"{ratio:.2f}"]
    cells += [f"{ours.max_wait_s:.0f}", f"{max(0, ours.release_s):.0f}"]
    return f"| {' | '.join([row, *cells])} |"


def plot(workloads: Mapping[str, list[Workload]], results: Mapping[str, Result], path: str) -> None:
    """Plot the wait against GPU-seconds in the first row, whose `results` are given."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 4.5), layout="constrained")
    axes = figure.subplots()

    def draw(label: str, points: Mapping[str, Result], style: str) -> None:
        x, y = [p.gpu_s for p in points.values()], [p.wait_s for p in points.values()]
        axes.plot(x, y, style, label=label)
        for text, *position in zip(points, x, y, strict=True):
            axes.annotate(text, position, xytext=(4, 4), textcoords="offset points", fontsize=8)

    draw("fixed number of replicas", {n.split()[1]: results[n] for n in FIXED}, "s-")
    draw(QUEUE, {"": results[QUEUE]}, "X")
    for row, label in ((FIRST_ROW, AHEAD), (FROM_ZERO, f"{AHEAD}, min_replicas: 0")):
        curve = {
            f"{s} s": measure(workloads[row], AHEAD, acceptable_wait_s=s) for s in (15, 25, 40, 60)
        }
        draw(f"{label} (by acceptable_wait_s)", curve, "o-")
    draw(f"{FUTURE}, min_replicas: 0", {"": measure(workloads[FROM_ZERO], FUTURE)}, "*")
    axes.set(xlabel="GPU-seconds held per step", ylabel="seconds waited per step")
    axes.set(xlim=0, ylim=0, title="Simulated: 100 GPU-seconds of work after each 600 s pause")
    axes.legend()
    axes.grid(alpha=0.3)
    figure.savefig(path, dpi=110)


@click.command(help=__doc__)
@click.option("--seeds", default=3, type=click.IntRange(1), help="Runs of each workload.")
@click.option("--steps", default=24, type=click.IntRange(5), help="Steps in each run.")
@click.option("--plot", "plot_path", help="Write a plot of the first row to this file.")
def main(seeds: int, steps: int, plot_path: str | None) -> None:
    logging.disable(logging.WARNING)  # The policy logs every change.
    runs = [make_workloads(seed, steps) for seed in range(seeds)]
    workloads = {row: [run[row] for run in runs] for row in runs[0]}
    click.echo("Simulated. Each pair is the seconds waited / the GPU-seconds held per step.\n")
    columns = "workload", AHEAD, QUEUE, "fixed (replicas)", FUTURE, "GPU-seconds over that"
    click.echo(f"| {' | '.join(columns)} | longest wait | released after |\n{'|---' * 8}|")
    misses = []
    for row, each in workloads.items():
        results = {name: measure(each, name) for name in (AHEAD, QUEUE, FUTURE, *FIXED)}
        click.echo(format_row(row, results))
        misses += find_misses(row, each[0], results)
        if plot_path and row == FIRST_ROW:
            plot(workloads, results, plot_path)
    if misses:
        raise click.ClickException("\n".join(misses))


if __name__ == "__main__":
    main()
