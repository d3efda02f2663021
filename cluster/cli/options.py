"""Options that select the model to score with: engine settings, an adapter or a running service."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import click

from cluster.cli.config_flags import collect_settings, setting_options
from cluster.config import EngineConfig
from cluster.config.loader import parse_config
from cluster.config.model_choice import require_model
from cluster.threads import limit_torch_threads

F = TypeVar("F", bound=Callable[..., Any])


REPLICA_ONLY_SETTING = "verify_at_start"
"""The `EngineConfig` key that gets a flag only in `reward-cluster serve`. It takes effect when a
Serve replica starts, so the other commands have no use for it."""
COMMON_SETTINGS = (
    *("model", "device", "dtype", "max_tokens", "truncate", "chat_template"),
    *("head", "label", "activation", "bos", "pad_token", "trust_remote_code"),
)
"""The engine flags that --help lists: those that most users set, and those that a model's refusal
at load asks for."""


def engine_options(command: F) -> F:
    """Add a flag for each `EngineConfig` setting; `build_engine_config` reads their values."""
    return setting_options(EngineConfig, skip=[REPLICA_ONLY_SETTING])(command)


def engine_options_except(*keys: str) -> Callable[[F], F]:
    """Return a decorator like `engine_options` without `keys`, which the command defines itself."""
    return setting_options(EngineConfig, skip=[REPLICA_ONLY_SETTING, *keys])


def build_engine_config(**options: Any) -> EngineConfig:
    """Build a validated EngineConfig from the flags, or raise ConfigError."""
    return parse_config(EngineConfig, collect_settings(options))


def prepare_local_engine(**options: Any) -> EngineConfig:
    """Like `build_engine_config`, for a model that runs in this process, whose threads it sets."""
    config = build_engine_config(**options)
    require_model(config.model)
    limit_torch_threads()
    return config


adapter_option = click.option(
    "--adapter",
    default="",
    metavar="NAME",
    show_default="the base model",
    help="LoRA adapter to score with: a name from --adapters, or one that the service has loaded.",
)


def api_key_option(text: str) -> Callable[[F], F]:
    """Return a decorator that adds --api-key, with the help `text`."""
    return click.option(
        "--api-key", envvar="REWARD_API_KEY", show_envvar=True, metavar="KEY", help=text
    )


def reject_engine_settings(service: object, keys: Iterable[str]) -> None:
    """Raise UsageError if engine flags were passed for a running service, which would ignore them.

    Args:
        service: The value of --app or --url. If it is empty, every flag is accepted.
        keys: The engine settings that the user passed, such as `max_tokens`.
    """
    flags = ", ".join(f"--{key.replace('_', '-')}" for key in sorted(keys))
    if service and flags:
        raise click.UsageError(f"a running service uses its own model and settings; remove {flags}")
