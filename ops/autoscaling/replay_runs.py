"""Replays training runs in virtual time, and prints what their rewards would cost.

Each CSV file is one run, with a row per step and these columns: `tokens` to score, the seconds of
generation `gen_s` and of training `train_s`, and optionally those of the validation `testing_s` and
checkpoint `save_s` that follow. A step sends all its calls when generation ends.
"""

from __future__ import annotations

import csv
import logging
import math
from pathlib import Path
from statistics import median

import click
from benchmark import AHEAD, FIXED, make_policy, measure
from simulation import CALL_TOKENS, FIRST_COUNTED_STEP, Result, Service, Step, Workload

COLUMNS = {"tokens": "", "gen_s": "", "train_s": "", "testing_s": "0", "save_s": "0"}
"""Each column, and what stands for an empty cell."""
POSITIVE = click.FloatRange(0, min_open=True)


def read_steps(path: Path, scale: float) -> list[Step]:
    """Return a run's steps with `scale` times their tokens. Lines that begin with # are skipped."""
    lines = path.read_text("utf-8-sig", errors="replace").splitlines()
    steps = []
    after_s = 0.0
    for i, row in enumerate(csv.DictReader(line for line in lines if line[:1] != "#"), 1):
        tokens, gen_s, *later_s = (
            _parse_cell(row.get(name) or default, f"{path}, step {i}: {name}")
            for name, default in COLUMNS.items()
        )
        steps.append(Step(after_s + gen_s, [0.0] * math.ceil(max(1, scale * tokens / CALL_TOKENS))))
        after_s = sum(later_s)
    if len(steps) < (least := FIRST_COUNTED_STEP + 2):
        raise click.UsageError(f"{path} has {len(steps)} steps; a replay needs at least {least}")
    return steps


def compare(steps: list[Step], start_s: float, wait_s: float, release_s: float = 0.0) -> list[str]:
    """Return the cells for the smallest fixed count that meets `wait_s`, and for autoscaling."""
    for name in FIXED:
        if (fixed := measure([Workload({"a": steps})], name)).wait_s <= wait_s:
            break
    cells = [f"{_format(fixed)} ({name.split()[1]})"]
    for min_replicas in (1, 0):
        policy = make_policy(AHEAD, acceptable_wait_s=wait_s, release_s=release_s)
        workload = Workload({"a": steps}, min_replicas, start_s, release_s=release_s)
        cells.append(_format(Service(workload, policy).run()))
    return cells


def _format(result: Result) -> str:
    return f"{result.wait_s:.1f} / {result.gpu_s:,.0f}"


def _parse_cell(text: str, where: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 <= value < math.inf:
        raise click.UsageError(
            f"{where} must be a number of at least 0, got {text!r}; the file needs the "
            "comma-separated columns tokens, gen_s and train_s, in UTF-8"
        )
    return value


@click.command(help=__doc__)
@click.argument("files", nargs=-1, required=True, type=click.Path(exists=True, dir_okay=False))
@click.option("--scale", default=1.0, type=POSITIVE, help="Multiply each step's tokens by this.")
@click.option("--start-s", default=60.0, type=POSITIVE, help="The time to start a replica.")
@click.option("--wait-s", default=25.0, type=POSITIVE, help="The acceptable wait of a step.")
@click.option(
    "--release-s",
    default=0.0,
    type=click.FloatRange(0),
    help="The time until a released GPU is free: the policy's `release_s`.",
)
def main(
    files: tuple[str, ...], scale: float, start_s: float, wait_s: float, release_s: float
) -> None:
    runs = {path: read_steps(path, scale) for path in map(Path, files)}
    click.echo("Simulated. Each pair is the seconds waited / the GPU-seconds held per step.\n")
    click.echo("| run | tokens | pause | fixed (replicas) | autoscaled | with `min_replicas: 0` |")
    click.echo(f"{'|---' * 6}|")
    for path, steps in runs.items():
        tokens = CALL_TOKENS * median(len(step.offsets_s) for step in steps)
        size = f"{tokens / 1e6:.1f}M", f"{median(step.pause_s for step in steps):,.0f} s"
        costs = compare(steps, start_s, wait_s, release_s)
        click.echo(f"| {' | '.join([path.stem, *size, *costs])} |")


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # The policy logs every change.
    main()
