"""Commands that run or inspect a service: serve, status, sleep, wake, doctor and demo."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from cluster.cli.config_flags import SettingsCommand, given_settings, setting_options
from cluster.cli.messages import warn_default_model
from cluster.cli.options import engine_config, engine_options, engine_options_beside
from cluster.config import ClusterConfig, EngineConfig, split_revision
from cluster.config_loader import config_fields, packaged

if TYPE_CHECKING:
    from rich.console import RenderableType

    from cluster.serving.status import Snapshot, Throughput

ENGINE_FLAGS = {
    f"engine.{field.key}": f"--{field.key.replace('_', '-')}"
    for field in config_fields(EngineConfig)
    if field.key not in ("model", "revision")
}
"""Aliases that let `serve` accept the engine flags as the other commands spell them."""


@click.command(cls=SettingsCommand)
@click.argument(
    "config", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
@click.option(
    "--model",
    metavar="MODEL[@REVISION]",
    help="Local folder or Hub id to serve. Replaces the model and revision of CONFIG.",
)
@click.option("--revision", help="Hub commit or tag of the model.")
@click.option("--local", is_flag=True, help="Serve on this machine's CPU, without CONFIG.")
@click.option("--check", is_flag=True, help="Check the file and exit.")
@click.option(
    "--port", type=click.IntRange(1, 65535), help="HTTP port; overrides http_options.port."
)
@click.option(
    "--address",
    default=lambda: os.environ.get("RAY_ADDRESS", "local"),
    help="Ray cluster to deploy to; `auto` joins one running on this machine. Default: "
    "RAY_ADDRESS, else a new local cluster that stops with this command.",
)
@click.option("--timeout", default=1800.0, show_default=True, help="Seconds to wait for startup.")
@click.option(
    "--drain",
    default=30.0,
    show_default=True,
    type=click.FloatRange(min=0),
    help="Seconds to wait for in-flight requests after SIGTERM or Ctrl-C.",
)
@click.option("--non-blocking", is_flag=True, help="With --address: exit once the service is up.")
@click.option(
    "--metrics-port",
    type=click.IntRange(1, 65535),
    help="Without --address: the port for Prometheus metrics. See also --allow-remote.",
)
@click.option(
    "--allow-remote",
    is_flag=True,
    help="Without --address: let other machines join the new Ray cluster and scrape its metrics. "
    "By default Ray listens on loopback only. The HTTP host is not affected.",
)
@setting_options(ClusterConfig, short=ENGINE_FLAGS)
def serve(
    config: Path | None,
    model: str | None,
    revision: str | None,
    local: bool,
    check: bool,
    port: int | None,
    address: str,
    timeout: float,
    drain: float,
    non_blocking: bool,
    metrics_port: int | None,
    allow_remote: bool,
    **options: Any,
) -> None:
    """Serve the applications in CONFIG, a Ray Serve YAML file, until interrupted.

    With only --model, the model is served on this machine, on its GPUs if it has any.

    The settings below override `args` in CONFIG (`reward-cluster config serve` prints a complete
    file). Replicas, GPUs and HTTP ports are set in Serve's sections of the file.

    Unlike `serve run`, this command rejects unknown keys and ports that are in use, applies the API
    keys in its own REWARD_CLUSTER_KEYS and REWARD_CLUSTER_ADMIN_KEYS wherever the service runs, and
    exits with the reason if the deployment can never start (no GPU, unsupported model).

    On SIGTERM or Ctrl-C, in-flight requests finish first. Trainers and `status` on this machine
    find the service automatically.

    Exit status: 0 after a normal shutdown or a passed check; 2 if the service cannot start.
    """
    from cluster.serving.deployment.serve_config import (
        LOCAL,
        key_warnings,
        load_config_file,
        uses_default_model,
    )

    if (local and config) or not (local or config or model):
        raise click.UsageError("give a CONFIG, or --local for this machine's CPU, or --model")
    if model and options["engine__model"]:
        raise click.UsageError("give either --model or --engine.model")
    if non_blocking and address == "local":
        raise click.UsageError(
            "--non-blocking needs --address: a new cluster stops with the command"
        )
    if metrics_port and address != "local":
        raise click.UsageError(
            "cannot set --metrics-port on an existing cluster; use "
            "`ray start --metrics-export-port`"
        )
    if allow_remote and address != "local":
        raise click.UsageError("--allow-remote applies only to a new Ray cluster; omit --address")
    on_gpu = not (config or local) and _selects_gpu(options["engine__device"])
    path = config or (packaged("serve.yaml") if on_gpu else LOCAL)
    checkpoint = {} if model is None else {"revision": None, **split_revision(model)}
    if revision := revision or (model and options["engine__revision"]):
        checkpoint["revision"] = revision
    here = address in ("local", "auto")
    schema = load_config_file(
        path, given_settings(options), files_here=here or check, checkpoint=checkpoint
    )
    if uses_default_model(schema) or (local and not model and not options["engine__model"]):
        warn_default_model()
    if port is not None:
        schema.http_options.port = port
    for warning in key_warnings(schema):
        click.echo(f"WARNING: {warning}", err=True)
    if check:
        from cluster.serving.deployment.deploy import with_keys

        _, access = with_keys(schema)
        click.echo(f"{path}: valid; {access}")
        return
    from cluster.serving.deployment.foreground import serve_until_signalled

    serve_until_signalled(
        schema, address, timeout, drain, click.echo, not non_blocking, metrics_port, allow_remote
    )


def _selects_gpu(device: str | None) -> bool:
    if device not in (None, "auto"):
        return device != "cpu"
    from cluster.engine.device import resolve_device

    return resolve_device("auto").type == "cuda"


@click.command()
@click.option(
    "--address",
    default=lambda: os.environ.get("RAY_ADDRESS", "auto"),
    help="Ray cluster to inspect. Default: RAY_ADDRESS, else the one that serves on this machine.",
)
@click.option("--app", default="reward", show_default=True, help="Serve application name.")
@click.option("--once", is_flag=True, help="Print one table and exit.")
@click.option("--json", "as_json", is_flag=True, help="Print a line of JSON per update.")
@click.option(
    "--interval",
    default=2.0,
    show_default=True,
    type=click.FloatRange(min=0.1),
    help="Seconds between updates, over which throughput is measured.",
)
def status(address: str, app: str, once: bool, as_json: bool, interval: float) -> None:
    """Show the replicas, queue and throughput of a running service until interrupted.

    Exit status with --once: 0 if the application is running and all its components respond; 1 if
    not; 2 if there is no Ray cluster.
    """
    from cluster.serving.ray_session import join
    from cluster.serving.status import snapshot, status_view, throughput

    join(address, app=app, quiet=True)
    before = snapshot(app)
    with _Screen(live=not (once or as_json)) as screen:
        while True:
            time.sleep(interval)
            now = snapshot(app)
            done = throughput(before, now)
            if as_json:
                click.echo(json.dumps(as_record(now, done)))
            else:
                screen.show(status_view(now, done))
            if once:
                raise SystemExit(0 if now.serves else 1)
            before = now


def as_record(now: Snapshot, done: Throughput | None) -> dict[str, object]:
    """Return the contents of the status table as JSON values."""
    from pydantic_core import to_jsonable_python

    from cluster.serving import status

    record = status.as_record(now)
    del record["at"]
    return record | {"throughput": to_jsonable_python(done)}


class _Screen:
    """Prints views, or redraws them in place if `live`. Ctrl-C exits without a traceback."""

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


def _sleep_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that `sleep` and `wake` share."""
    for option in (
        click.option(
            "--deadline",
            type=click.FloatRange(min=0.0, min_open=True),
            help="Seconds to wait for all replicas. Default: no timeout.",
        ),
        click.option("--app", default="reward", show_default=True, help="Serve application name."),
        click.option(
            "--address",
            default=lambda: os.environ.get("RAY_ADDRESS", "auto"),
            help="Ray cluster. Default: RAY_ADDRESS, else the one that serves on this machine.",
        ),
    ):
        command = option(command)
    return command


@click.command()
@click.option(
    "--level",
    type=click.IntRange(1, 2),
    default=1,
    show_default=True,
    help="1 keeps the weights in host memory; 2 discards them and reloads them on wake.",
)
@_sleep_options
def sleep(address: str, app: str, deadline: float | None, level: int) -> None:
    """Put a service to sleep: every replica finishes its batches and frees its GPU memory.

    New requests wait until `reward-cluster wake`.
    """
    from cluster.serving.ray_session import join_service
    from cluster.serving.sleeping import fall_asleep

    join_service(app, address)
    asyncio.run(fall_asleep(app, level, _absolute_deadline(deadline)))
    click.echo(f"{app} is asleep; calls wait until `reward-cluster wake`")


@click.command()
@_sleep_options
def wake(address: str, app: str, deadline: float | None) -> None:
    """Wake a sleeping service."""
    from cluster.serving.ray_session import join_service
    from cluster.serving.sleeping import wake_up

    join_service(app, address)
    asyncio.run(wake_up(app, _absolute_deadline(deadline)))
    click.echo(f"{app} is awake")


def _absolute_deadline(deadline_s: float | None) -> float | None:
    return None if deadline_s is None else time.monotonic() + deadline_s


MARKS = {"ok": "ok     ", "note": "note   ", "problem": "PROBLEM"}


@click.command(cls=SettingsCommand)
@click.argument("target", metavar="MODEL|APP|URL")
@click.option(
    "--api-key", envvar="REWARD_API_KEY", help="API key of the service. [$REWARD_API_KEY]"
)
@click.option("--json", "as_json", is_flag=True, help="Print a line of JSON per check.")
@engine_options_beside("model")
def doctor(target: str, api_key: str | None, as_json: bool, **options: Any) -> None:
    """Check that MODEL can be served on this machine, or that a running service works.

    MODEL is a built-in model, a folder or a Hub id. The checks cover packages, devices, memory,
    Ray, the port and API keys, then the model's files, head, tokenizer, chat template, pad token
    and size. No weights are loaded.

    APP is the name of a Serve application, and URL is the address of a service. The checks cover
    readiness, replicas, the queue and the model, and score one chat.

    Exit status: 0 if there is no problem; 1 if there is one; 2 for a usage or config error.
    """
    from cluster.doctor import examine, kind, next_line

    named = {"model": target} if kind(target) == "model" else {}
    failed = False
    for check in examine(target, engine_config(**options, **named), api_key):
        failed = failed or check.state == "problem"
        if as_json:
            click.echo(json.dumps(asdict(check)))
        else:
            click.echo(f"{MARKS[check.state]}  {check.name}: {check.found}")
    line = next_line(target, failed)
    if line and not as_json:
        click.echo(f"next: {line}")
    sys.exit(1 if failed else 0)


@click.command(cls=SettingsCommand)
@click.option(
    "--file",
    "source",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Score this file instead of the built-in chats. Rows have `prompt`, `responses` and "
    "optionally `expected`, the index of the best response.",
)
@click.option(
    "--keep",
    is_flag=True,
    help="Keep the service running until Ctrl-C, with HTTP on a free port of 127.0.0.1.",
)
@engine_options
def demo(source: Path | None, keep: bool, **options: Any) -> None:
    """Start a local service, score a few chats through the actor client, and show the rewards.

    The command starts a new Ray cluster with a batcher, one replica and a client actor, and submits
    one call per prompt. It prints every reward, marks the best and the expected response, and shuts
    everything down.

    Exit status: 0 if every response has a reward; 1 if some failed; 2 if nothing could be scored.
    """
    config = engine_config(**options)
    if source is not None and options["model"] is None:
        warn_default_model()
    from cluster.cli.terminal import table_console
    from cluster.demo import run_demo
    from cluster.serving.deployment.local_cluster import free_port

    http_port = free_port() if keep else None
    sys.exit(0 if run_demo(source, config, table_console(), http_port) else 1)
