"""Commands for a running service: status, sleep, wake and doctor."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import click

from cluster.cli.config_flags import (
    SettingsCommand,
)
from cluster.cli.messages import echo
from cluster.cli.options import (
    COMMON_SETTINGS,
    api_key_option,
    build_engine_config,
    engine_options_except,
)
from cluster.installation import is_client_only
from cluster.launch.running_service import open_service, open_service_or_job
from cluster.runtime.names import APP
from cluster.threads import limit_torch_threads

if TYPE_CHECKING:
    from rich.console import RenderableType

    from cluster.serving.status.snapshots import Snapshot, Throughput

F = TypeVar("F", bound=Callable[..., Any])


def service_options(command: F) -> F:
    """Add the options that select a running service, which `open_service` takes."""
    options = [
        click.option(
            "--address",
            show_default="$RAY_ADDRESS, or auto",
            help="Ray cluster that runs the service; `auto` finds the one on this machine.",
        ),
        click.option(
            "--app",
            metavar="NAME",
            show_default=f"$REWARD_CLUSTER_APP, or {APP}",
            help="Serve application name.",
        ),
        click.option(
            "--url",
            metavar="URL",
            show_default="$REWARD_CLUSTER_URL, without --app or --address",
            help="Ask the service at this URL instead of joining Ray.",
        ),
        api_key_option("API key for HTTP."),
    ]
    for option in reversed(options):
        command = option(command)
    return command


@click.command()
@service_options
@click.option("--once", is_flag=True, help="Print the status once and exit.")
@click.option("--job", metavar="NAME", help="Show the steps, rewards and warnings of this job.")
@click.option("--all", "shows_all", is_flag=True, help="Show every figure, and ended jobs too.")
@click.option("--json", "as_json", is_flag=True, help="Print each update as one line of JSON.")
@click.option(
    "--interval",
    default=2.0,
    show_default=True,
    type=click.FloatRange(min=0.1),
    metavar="SECONDS",
    help="Time between updates, over which throughput is measured.",
)
def status(
    once: bool, job: str | None, shows_all: bool, as_json: bool, interval: float, **service: Any
) -> None:
    """Show the problems, replicas, queues and active jobs of a running service until interrupted.

    It also finds the jobs of `reward-cluster run`. If there are several, it lists them.

    Exit status with --once: 0 if each deployment has a replica that responds or starts on demand;
    1 if not; 2 if there is neither a Ray cluster nor a service at the URL.
    """
    from cluster.serving.status.snapshots import throughput

    if job is not None and (shows_all or as_json):
        raise click.UsageError("--all and --json show every job; omit them or --job")
    if service["app"] or service["url"]:
        read = open_service(**service).read_status
    else:
        note = partial(echo, err=True)
        read = open_service_or_job(service["address"], service["api_key"], note).read_status
    before = read()
    with _Screen(live=not (once or as_json)) as screen:
        while True:
            time.sleep(interval)
            now = read()
            if as_json:
                echo(json.dumps(_build_status_record(now, throughput(before, now))))
            else:
                screen.show(_render_view(before, now, job, shows_all))
            if once:
                raise SystemExit(0 if now.serves else 1)
            before = now


def _render_view(
    before: Snapshot, now: Snapshot, job: str | None, shows_all: bool
) -> RenderableType:
    from cluster.serving.status.overview import render_overview
    from cluster.serving.status.snapshots import throughput
    from cluster.serving.status.tables import render_job_status, render_status

    if job is not None:
        return render_job_status(now, job)
    if shows_all:
        return render_status(now, throughput(before, now))
    return render_overview(before, now)


def _build_status_record(now: Snapshot, rates: Throughput | None) -> dict[str, object]:
    """Return the JSON object that `status --json` prints for one update."""
    from pydantic_core import to_jsonable_python

    from cluster.serving.status.snapshots import as_record

    record = as_record(now)
    del record["at"]
    return record | {"throughput": to_jsonable_python(rates)}


class _Screen:
    """Prints each status update, or redraws it on a terminal if `live`. Suppresses Ctrl-C."""

    def __init__(self, live: bool) -> None:
        from rich.live import Live

        from cluster.cli.terminal import text_console

        self._console = text_console()
        can_redraw = live and self._console.is_interactive
        self._live = Live(console=self._console, auto_refresh=False) if can_redraw else None
        self._has_printed = False

    def __enter__(self) -> _Screen:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *rest: object) -> bool:
        if self._live is not None:
            self._live.stop()
        return kind is KeyboardInterrupt

    def show(self, view: RenderableType) -> None:
        if self._live is None:
            if self._has_printed:
                self._console.line()
            self._console.print(view)
            self._has_printed = True
        else:
            self._live.update(view, refresh=True)


deadline_option = click.option(
    "--deadline",
    type=click.FloatRange(min=0, min_open=True),
    metavar="SECONDS",
    show_default="no timeout",
    help="Time to wait for all replicas to go to sleep or wake up before the command fails.",
)


@click.command()
@click.option(
    "--level",
    type=click.IntRange(1, 2),
    default=1,
    show_default=True,
    metavar="LEVEL",
    help="Sleep level: 1 moves the weights to host memory; 2 discards them, and waking reloads "
    "them.",
)
@service_options
@deadline_option
def sleep(deadline: float | None, level: int, **options: Any) -> None:
    """Put a service to sleep: every replica finishes its batches and frees its GPU memory.

    New requests wait until `reward-cluster wake`.
    """
    service = open_service(**options)
    service.sleep(level, deadline)
    echo(f"{service} is asleep; calls wait until you run `reward-cluster wake`")


@click.command()
@service_options
@deadline_option
def wake(deadline: float | None, **options: Any) -> None:
    """Wake a sleeping service: its replicas restore their weights and resume scoring."""
    service = open_service(**options)
    service.wake(deadline)
    echo(f"{service} is awake")


STATE_LABELS = {"ok": "ok     ", "note": "note   ", "problem": "PROBLEM"}
CHECK_LABELS = {"memory for it": "memory for the model"}
"""Clearer labels that `doctor` prints in the terminal, by check name. `doctor --json` keeps the
original names, which must not change."""


@click.command(cls=SettingsCommand, common=COMMON_SETTINGS)
@click.argument("target", metavar="MODEL|CONFIG|APP|URL")
@api_key_option("API key of the service at URL.")
@click.option("--json", "as_json", is_flag=True, help="Print each check as one line of JSON.")
@engine_options_except("model")
def doctor(target: str, api_key: str | None, as_json: bool, **options: Any) -> None:
    """Check that MODEL can be served on this machine, or that a running service works.

    MODEL is a built-in model, a folder or a Hub name. The checks cover packages, devices, memory,
    Ray, the port and API keys, then the model's files, head, tokenizer, chat template, pad token
    and size. No weights are loaded.

    CONFIG is a YAML file, as for `serve`. Each of its models is checked like MODEL. The model of a
    hosted judge is then loaded on the CPU, to measure how much probability it gives its labels.

    APP is the name of a Serve application, and URL is the address of a service. The checks cover
    readiness, replicas, the queue and the model, and score one chat.

    Exit status: 0 if there is no problem; 1 if there is one; 2 for a usage or config error.
    """
    from cluster.doctor import classify_target, run_checks, suggest_next_step

    model_setting = {"model": target} if classify_target(target) == "model" else {}
    if classify_target(target) == "config" and not is_client_only():
        limit_torch_threads()  # A hosted judge runs here.
    failed = False
    for check in run_checks(target, build_engine_config(**options, **model_setting), api_key):
        failed = failed or check.state == "problem"
        if as_json:
            echo(json.dumps(asdict(check)))
        else:
            label = CHECK_LABELS.get(check.name, check.name)
            echo(f"{STATE_LABELS[check.state]}  {label}: {check.found}")
    line = suggest_next_step(target, failed)
    if line and not as_json:
        echo(f"next: {line}")
    sys.exit(1 if failed else 0)
