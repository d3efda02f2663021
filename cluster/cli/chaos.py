"""`reward-cluster chaos`: a soak test that injects faults and checks every reward."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from cluster.cli.terminal import table, table_console, text_console

if TYPE_CHECKING:
    from rich.console import Console

    from cluster.lab.chaos.run import Outcome


@click.command()
@click.option(
    "--minutes",
    default=1.0,
    show_default=True,
    type=click.FloatRange(min=0.1),
    help="Minimum duration of the run, in minutes.",
)
@click.option("--seed", default=0, show_default=True, help="Random seed for requests and faults.")
@click.option(
    "--min-faults",
    default=0,
    type=click.IntRange(min=0),
    help="Run past --minutes until this many faults have been injected.",
)
@click.option(
    "--min-rewards",
    default=0,
    type=click.IntRange(min=0),
    help="Run past --minutes until this many composite rewards (weighted sums of several reward "
    "components) have been checked.",
)
@click.option(
    "--recording-folder",
    type=click.Path(file_okay=False, path_type=Path),
    show_default="a temporary folder",
    help="Folder in which the service records samples. One on a small volume tests a full disk.",
)
def chaos(
    minutes: float, seed: int, min_faults: int, min_rewards: int, recording_folder: Path | None
) -> None:
    """Start a test service, inject random faults, and check every reward.

    The command starts a new Ray cluster and kills, freezes and overloads its processes. It also
    damages the weights of replicas, which the service must then report as faulty. Meanwhile
    the service changes its weights, sleeps and scales to zero. Every scoring call must finish, and
    every component of every reward must be bitwise equal to the value computed offline. All rewards
    in one non-streaming response must come from the same model revision. A configured substitute
    (`if_failed`) may be used only if the sample itself caused the failure. At the end, the
    queues must be empty. Runs of more than about a minute also check for memory leaks.

    The exit status is 0 if all checks passed and 1 otherwise.
    """
    from cluster.lab.chaos.run import run_chaos

    log = text_console(stderr=True).print
    outcome = run_chaos(minutes, seed, log, min_faults, min_rewards, recording_folder)
    _print_outcome(outcome, table_console())
    raise SystemExit(1 if outcome.ledger.n_violations else 0)


def _print_outcome(outcome: Outcome, console: Console) -> None:
    ledger = outcome.ledger
    memory = outcome.memory
    console.print(
        table(
            None,
            [f"app: call type ({outcome.seconds:.0f} s run)"],
            ["items sent", "results", "errors"],
            (
                (
                    name,
                    f"{row.submitted:,}",
                    f"{row.received:,}",
                    ", ".join(f"{n:,} {code}" for code, n in row.errors.items()) or "none",
                )
                for name, row in sorted(ledger.rows.items())
            ),
        ),
        table(
            None,
            ["fault"],
            ["times injected"],
            ((kind, str(times)) for kind, times in sorted(outcome.faults.done.items())),
        ),
        table(
            None,
            ["peak memory of one process, MiB"],
            ["first third of run", "second third", "last third"],
            (
                (role, *(f"{size:.0f}" for size in memory.peak_by_third(role)))
                for role in sorted(memory.samples)
            ),
        ),
    )
    console.print(
        f"Checked {ledger.n_composite:,} composite rewards from {len(ledger.revisions)} model "
        f"revisions; {ledger.n_substituted:,} of the rewards were expected to use a substitute "
        "(`if_failed`), because the test makes one of their components fail on purpose."
    )
    n = ledger.n_violations
    console.print(
        f"{n} violations of the service's guarantees:"
        if n
        else "0 violations: every item got a result, and every reward was correct"
    )
    for violation in ledger.violations:
        console.print(f"  {violation}")
