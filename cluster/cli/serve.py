"""Commands that start a service: serve and demo."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import click

from cluster.cli.config_flags import (
    NULL,
    SettingsCommand,
    ShortHelpCommand,
)
from cluster.cli.dataset_check import check_dataset, dataset_field_option, dataset_option
from cluster.cli.messages import echo
from cluster.cli.options import COMMON_SETTINGS, build_engine_config, engine_options
from cluster.cli.service_options import (
    COMMON_OPTIONS,
    ServiceOptions,
    model_options,
    placement_options,
    settings_options,
)
from cluster.config.model_choice import TEST_MODEL


@click.command(cls=ShortHelpCommand, common=COMMON_OPTIONS)
@model_options
@placement_options
@click.option("--check", is_flag=True, help="Check the config and its rewards, then exit.")
@dataset_option
@dataset_field_option
@click.option(
    "--api-key",
    "api_keys",
    multiple=True,
    metavar="KEY",
    help="Require this API key; repeat for several. Replaces REWARD_CLUSTER_KEYS, which is safer: "
    "process lists show flags.",
)
@click.option(
    "--drop-keys",
    is_flag=True,
    help="Remove the API and admin keys of the running service. By default, they stay until new "
    "ones replace them.",
)
@click.option(
    "--drop-in-use",
    is_flag=True,
    help="Deploy even if that deletes an application that a job is using, or drops one of its "
    "rewards or adapters.",
)
@click.option(
    "--host",
    metavar="HOST",
    show_default="http_options.host in CONFIG, or 127.0.0.1",
    help="Address to listen on, such as 0.0.0.0. Any but loopback requires API keys in "
    "REWARD_CLUSTER_KEYS, or --http.open-to-network.",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    show_default="http_options.port in CONFIG, or 8000",
    help="HTTP port to listen on.",
)
@click.option(
    "--drain",
    default=30.0,
    show_default=True,
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help="Time to wait for in-flight requests after SIGTERM or Ctrl-C.",
)
@click.option(
    "--non-blocking", is_flag=True, help="Exit once the service is running. Requires --address."
)
@click.option(
    "--metrics-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    show_default="any free port",
    help="Port on which a new Ray cluster exports Prometheus metrics. See also --allow-remote.",
)
@click.option(
    "--allow-remote",
    is_flag=True,
    help="Let other machines join a new Ray cluster and scrape its metrics. "
    "By default Ray listens on loopback only. The HTTP host is not affected.",
)
@settings_options
def serve(
    check: bool,
    dataset: str | None,
    dataset_fields: tuple[str, ...],
    api_keys: tuple[str, ...],
    drop_keys: bool,
    drop_in_use: bool,
    host: str | None,
    port: int | None,
    address: str,
    timeout: float,
    drain: float,
    non_blocking: bool,
    metrics_port: int | None,
    allow_remote: bool,
    **options: Any,
) -> None:
    """Serve a reward model over HTTP and Ray until interrupted.

    MODEL is a Hub name, optionally with @REVISION, or a folder. It is served on this machine, on
    its GPUs if it has any. CONFIG is a YAML file of settings.

    The settings below override the top level of CONFIG (`reward-cluster config serve` prints a
    complete file). CONFIG may also be a Ray Serve config, whose `args` they then override.

    Unlike Ray's `serve run`, this command rejects unknown keys and ports that are in use, and exits
    with the reason if the deployment can never start (no GPU, unsupported model). It reads the API
    keys from REWARD_CLUSTER_KEYS and REWARD_CLUSTER_ADMIN_KEYS in its own environment, even if the
    service runs on other nodes.

    On SIGTERM or Ctrl-C, in-flight requests finish first. Trainers and `status` on this machine
    find the service automatically.

    Exit status: 0 after a normal shutdown or a passed check; 2 if the service cannot start, or
    its Ray dies.
    """
    service = ServiceOptions(**options)
    if (dataset is not None or dataset_fields) and not (check and dataset):
        raise click.UsageError("to check a dataset, pass both --check and --dataset IN")
    if non_blocking and address == "local":
        raise click.UsageError(
            "--non-blocking requires --address, because a new Ray cluster stops with this command"
        )
    if metrics_port and address != "local":
        raise click.UsageError(
            "cannot set --metrics-port on an existing cluster; use "
            "`ray start --metrics-export-port`"
        )
    if allow_remote and address != "local":
        raise click.UsageError("--allow-remote applies only to a new Ray cluster; omit --address")
    if api_keys:
        from cluster.serving.http.api_keys import KEYS_VARIABLE

        if any("," in key or not key.strip() for key in api_keys):
            raise click.UsageError("--api-key takes one key, without commas; repeat it for several")
        os.environ[KEYS_VARIABLE] = ",".join(api_keys)
    if not check:
        echo(f"Starting the service for {service}.")
    from cluster.launch.serve.serve_config import (
        find_admin_key_warnings,
        iter_reward_apps,
        list_hub_models,
    )

    schema = service.load(files_here=address in ("local", "auto") or check, host=host)
    if api_keys and any(each.http.keys_file for _, each in iter_reward_apps(schema)):
        raise click.UsageError("--api-key and http.keys_file are mutually exclusive; remove one")
    if port is not None:
        schema.http_options.port = port
    for warning in find_admin_key_warnings(schema):
        echo(f"WARNING: {warning}", err=True)
    if check:
        from cluster.cli.reward_check import check_rewards
        from cluster.launch.serve.deploy import with_key_digests

        _, access = with_key_digests(schema)
        verdict = "valid"
        if names := check_rewards(schema, is_local=address == "local"):
            verdict = f"the settings are correct, but not loaded: {', '.join(names)}"
        if unchecked := ", ".join(list_hub_models(schema)):
            echo(
                f"WARNING: not checked: whether {unchecked} exists and can be served. Run "
                "`reward-cluster doctor MODEL` on a machine that will load it.",
                err=True,
            )
            if service.names_model:
                verdict = "the settings are correct, but the model was not checked"
        echo(f"{service.path}: {verdict}; {access}")
        configs = (each for _, each in iter_reward_apps(schema))
        if dataset and not check_dataset(dataset, dataset_fields, configs):
            sys.exit(1)
        return
    from cluster.launch.serve.foreground import serve_until_signalled

    is_off = {
        "keys": drop_keys,
        "in_use": drop_in_use,
        "recording": options["recording__folder"] is NULL,
        "shared_gpus": service.settings["replica__shared_gpus"] == [],
    }
    dropped = [name for name in is_off if is_off[name]]
    serve_until_signalled(
        schema, address, timeout, drain, echo, not non_blocking, metrics_port, allow_remote, dropped
    )


@click.command(cls=SettingsCommand, common=COMMON_SETTINGS)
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
    help="Keep the service running until Ctrl-C, with HTTP and the web console on a free port of "
    "127.0.0.1.",
)
@engine_options
def demo(source: Path | None, keep: bool, **options: Any) -> None:
    """Start a local service, score a few chats through the actor client, and show the rewards.

    The command starts a new Ray cluster with a batcher, one replica and a client actor, and submits
    one call per prompt. It prints every reward, marks the best and the expected response, and shuts
    everything down. Without --model, it uses the built-in test model `tiny`.

    Exit status: 0 if every response has a reward; 1 if some failed; 2 if nothing could be scored.
    """
    if options["model"] is None:
        options["model"] = TEST_MODEL
    config = build_engine_config(**options)
    from cluster.cli.terminal import table_console
    from cluster.demo import run_demo
    from cluster.launch.serve.local_cluster import free_port

    http_port = free_port() if keep else None
    sys.exit(0 if run_demo(source, config, table_console(), http_port) else 1)
