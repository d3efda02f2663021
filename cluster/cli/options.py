"""Options that select the model to score with: engine settings, an adapter or a running service."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import click

from cluster.cli.config_flags import given_settings, setting_options
from cluster.config import EngineConfig
from cluster.config_loader import parse_config

F = TypeVar("F", bound=Callable[..., Any])


SERVED_ONLY = "verify_at_start"
"""A setting that only applies to replicas. Other commands use `reward-cluster verify` instead."""


def engine_options(command: F) -> F:
    """Add the engine's flags. The command passes the keywords to `engine_config`."""
    return setting_options(EngineConfig, skip=[SERVED_ONLY])(command)


def engine_options_beside(*own: str) -> Callable[[F], F]:
    """Add the engine's flags, except those that the command defines itself."""
    return setting_options(EngineConfig, skip=[SERVED_ONLY, *own])


def engine_config(**options: Any) -> EngineConfig:
    """Build a validated EngineConfig from the flags, or raise ConfigError."""
    return parse_config(EngineConfig, given_settings(options))


adapter_option = click.option(
    "--adapter",
    default="",
    metavar="NAME",
    help="LoRA adapter to score with, from --adapters or the service. Default: the base model.",
)


def reject_beside_service(service: object, given: Iterable[str]) -> None:
    """Raise UsageError if `service` is set and engine flags were given, which it would ignore."""
    names = ", ".join(sorted(given))
    if service and names:
        raise click.UsageError(
            f"a running service uses its own model and settings; leave out {names}"
        )
