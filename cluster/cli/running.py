"""Commands for a running service: status, sleep, wake and doctor."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from cluster.cli.config_flags import (
    SettingsCommand,
)
from cluster.cli.messages import echo
from cluster.cli.options import (
    api_key_option,
    build_engine_config,
    engine_options_except,
)

if TYPE_CHECKING:
    from rich.console import RenderableType

    from cluster.serving.status.snapshots import Snapshot, Throughput

address_option = click.option(
    "--address",
    default=lambda: os.environ.get("RAY_ADDRESS", "auto"),
    show_default="$RAY_ADDRESS, or auto",
    help="Ray cluster that runs the service; `auto` finds the one on this machine.",
)
app_option = click.option(
    "--app", metavar="NAME", default="reward", show_default=True, help="Serve application name."
)


@click.command()
@address_option
@app_option
@click.option("--url", metavar="URL", help="Ask the service at this URL instead of joining Ray.")
@api_key_option("API key for --url.")
@click.option("--once", is_flag=True, help="Print the status once and exit.")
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
    address: str,
    app: str,
    url: str | None,
    api_key: str | None,
    once: bool,
    as_json: bool,
    interval: float,
) -> None:
    """Show the runs, replicas, queue and throughput of a running service until interrupted.

    Exit status with --once: 0 if the application is running and all its components respond; 1 if
    not; 2 if there is no Ray cluster, or no service at --url.
    """
    from cluster.serving.status.snapshots import throughput
    from cluster.serving.status.tables import render_status

    read = _connect_for_status(address, app, url, api_key)
    before = read()
    with _Screen(live=not (once or as_json)) as screen:
        while True:
            time.sleep(interval)
            now = read()
            rates = throughput(before, now)
            if as_json:
                echo(json.dumps(_build_status_record(now, rates)))
            else:
                screen.show(render_status(now, rates))
            if once:
                raise SystemExit(0 if now.serves else 1)
            before = now


def _connect_for_status(
    address: str, app: str, url: str | None, api_key: str | None
) -> Callable[[], Snapshot]:
    if url is not None:
        from cluster.serving.client.http_client import HttpClient, fetch_status
        from cluster.serving.status.snapshots import from_record

        client = HttpClient(url, api_key)
        return lambda: from_record(fetch_status(client))
    from cluster.serving.runtime.ray_session import join
    from cluster.serving.status.status import snapshot

    join(address, app=app, quiet=True)
    return lambda: snapshot(app)


def _build_status_record(now: Snapshot, rates: Throughput | None) -> dict[str, object]:
    """Return the JSON object that `status --json` prints for one update."""
    from pydantic_core import to_jsonable_python

    from cluster.serving.status.snapshots import as_record

    record = as_record(now)
    del record["at"]
    return record | {"throughput": to_jsonable_python(rates)}


class _Screen:
    """Prints each status update, or redraws it in place if `live`. Suppresses Ctrl-C."""

    def __init__(self, live: bool) -> None:
        from rich.live import Live

        from cluster.cli.terminal import text_console

        self._console = text_console()
        self._live = Live(console=self._console, auto_refresh=False) if live else None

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
            self._console.print(view)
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
@address_option
@app_option
@deadline_option
def sleep(address: str, app: str, deadline: float | None, level: int) -> None:
    """Put a service to sleep: every replica finishes its batches and frees its GPU memory.

    New requests wait until `reward-cluster wake`.
    """
    from cluster.serving.control.sleeping import fall_asleep
    from cluster.serving.runtime.ray_session import join_service

    join_service(app, address)
    asyncio.run(fall_asleep(app, level, _absolute_deadline(deadline)))
    echo(f"application {app!r} is asleep; calls wait until you run `reward-cluster wake`")


@click.command()
@address_option
@app_option
@deadline_option
def wake(address: str, app: str, deadline: float | None) -> None:
    """Wake a sleeping service: its replicas restore their weights and resume scoring."""
    from cluster.serving.control.sleeping import wake_up
    from cluster.serving.runtime.ray_session import join_service

    join_service(app, address)
    asyncio.run(wake_up(app, _absolute_deadline(deadline)))
    echo(f"application {app!r} is awake")


def _absolute_deadline(deadline_s: float | None) -> float | None:
    return None if deadline_s is None else time.monotonic() + deadline_s


STATE_LABELS = {"ok": "ok     ", "note": "note   ", "problem": "PROBLEM"}
CHECK_LABELS = {"memory for it": "memory for the model"}
"""Clearer labels that `doctor` prints in the terminal, by check name. `doctor --json` keeps the
original names, which must not change."""


@click.command(cls=SettingsCommand)
@click.argument("target", metavar="MODEL|CONFIG|APP|URL")
@api_key_option("API key of the service at URL.")
@click.option("--json", "as_json", is_flag=True, help="Print each check as one line of JSON.")
@engine_options_except("model")
def doctor(target: str, api_key: str | None, as_json: bool, **options: Any) -> None:
    """Check that MODEL can be served on this machine, or that a running service works.

    MODEL is a built-in model, a folder or a Hub name. The checks cover packages, devices, memory,
    Ray, the port and API keys, then the model's files, head, tokenizer, chat template, pad token
    and size. No weights are loaded.

    CONFIG is a Serve config file. Each of its models is checked like MODEL. The model of a hosted
    judge is then loaded on the CPU, to measure how much probability it gives the judge's labels.

    APP is the name of a Serve application, and URL is the address of a service. The checks cover
    readiness, replicas, the queue and the model, and score one chat.

    Exit status: 0 if there is no problem; 1 if there is one; 2 for a usage or config error.
    """
    from cluster.doctor import classify_target, run_checks, suggest_next_step

    model_setting = {"model": target} if classify_target(target) == "model" else {}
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
