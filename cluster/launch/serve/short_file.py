"""The short config file, and its expansion into a Ray Serve config.

The expansion depends only on the file's values, and each application's entry only on its own
section. Serve therefore restarts nothing of an application whose section is unchanged.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

from ray.serve.schema import ServeDeploySchema

from cluster.config import ClusterConfig
from cluster.config.judges import OWN_APP
from cluster.config.loader import merged, parse_config, yaml_value
from cluster.errors import ConfigError
from cluster.rewards.plan import needs_model
from cluster.runtime.names import APP, BATCHER, REPLICA

APP_IMPORT_PATH = "cluster.serving.app:build"
POLICY_IMPORT_PATH = "cluster.serving.autoscaling:TokenPolicy"
WEIGHT_KEYS = ("model", "revision", "adapters")
"""The keys of `engine` that running replicas can change."""
SHORT_KEYS = ("replicas", "acceptable_wait_s", "apps")
"""The keys of a short file that are not among an application's `args`."""
SERVE_SECTIONS = {
    "proxy_location": "HeadOnly",
    "http_options": {
        "host": "127.0.0.1",
        "port": 8000,
        "request_timeout_s": 330,
        "keep_alive_timeout_s": 75,
    },
    "logging_config": {"enable_access_log": False},
}
POLICY = {
    "policy_function": POLICY_IMPORT_PATH,
    "policy_kwargs": {
        "acceptable_wait_s": 25,
        "target_drain_s": 5,
        "tokens_per_s": 40000,
        "stale_s": 30,
        "max_cpu_replicas": 1,
    },
}
REPORTING_BATCHER = {
    "name": BATCHER,
    "autoscaling_config": {"min_replicas": 1, "max_replicas": 1, "metrics_interval_s": 1},
}
"""Serve collects the policy's load reports only from deployments with an `autoscaling_config`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AppConfig(ClusterConfig):
    """The settings of one application in a short file."""

    replicas: Any = None
    """The number of model replicas, or a range such as [1, 8], within which they autoscale. By
    default there is one, or one on each shared GPU."""
    acceptable_wait_s: float | None = None
    """With a range of `replicas`, the seconds that a training step may wait for its rewards. The
    default is 25."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceConfig(AppConfig):
    """The top level of a short file."""

    apps: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Further applications, which rewards name with `app`. Each entry maps a name of your choice to
    settings like those above, such as `engine` and `replicas`. It inherits none of them."""


def is_short(values: Mapping[str, Any]) -> bool:
    """Return whether a file's values are a short file rather than a Serve config."""
    has_only_serve_keys = values.keys() <= ServeDeploySchema.model_fields.keys()
    return not ("applications" in values or has_only_serve_keys)


def expand(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the Serve config for the values of a short file.

    The top level becomes the first application, which alone has an HTTP route.

    Raises:
        ConfigError: A setting is unknown or invalid.
    """
    service = parse_config(ServiceConfig, values)
    applications = [_expand_app(APP, "/", values, service)]
    for name, section in service.apps.items():
        if name in (APP, OWN_APP, ""):
            raise ConfigError(f"apps: the name {name!r} is reserved; choose another")
        try:
            config = parse_config(AppConfig, section)
            applications.append(_expand_app(name, None, section, config))
        except ConfigError as error:
            raise ConfigError(f"apps.{name}: {error.message}") from None
    return deepcopy(SERVE_SECTIONS) | {"applications": [deepcopy(each) for each in applications]}


def _expand_app(
    name: str, route: str | None, section: Mapping[str, Any], config: AppConfig
) -> dict[str, Any]:
    args = {key: value for key, value in section.items() if key not in SHORT_KEYS}
    policy = _make_policy(config)
    app = {"name": name, "route_prefix": route, "import_path": APP_IMPORT_PATH, "args": args}
    if not needs_model(config):
        if config.replicas is not None:
            raise ConfigError(
                "`replicas` counts the replicas of a model, but no reward has `model: true`; "
                "remove it, or move it to the entry of `apps` that has the model"
            )
        return app
    args, weights = split_weights(args)
    app["args"] = args
    replica: dict[str, Any] = {"name": REPLICA}
    if weights:
        replica["user_config"] = weights
    if config.replicas is None:
        return app | {"deployments": [replica]}
    fewest, most = _read_replicas(config.replicas)
    if config.replica.shared_gpus:
        raise ConfigError("replica.shared_gpus runs one replica on each GPU; remove `replicas`")
    if fewest == most:
        return app | {"deployments": [replica | {"num_replicas": most}]}
    replica["autoscaling_config"] = {
        "min_replicas": fewest,
        "max_replicas": most,
        "upscale_delay_s": 0,  # The policy decides when.
        "downscale_delay_s": 0,
    }
    # Ray would keep the counters of every replica that has stopped.
    app["args"] = args | {"metrics": merged({"serve_counters": False}, args.get("metrics", {}))}
    return app | {"deployments": [replica, REPORTING_BATCHER], "autoscaling_policy": policy}


def _make_policy(config: AppConfig) -> dict[str, Any]:
    wait_s = config.acceptable_wait_s
    if wait_s is None:
        return POLICY
    if not 0 < wait_s < math.inf:
        raise ConfigError(f"`acceptable_wait_s` is {wait_s:g}; write a number of seconds above 0")
    bounds = () if config.replicas is None else _read_replicas(config.replicas)
    if len(set(bounds)) < 2:
        raise ConfigError(
            "`acceptable_wait_s` has no effect without autoscaling; give `replicas` beside it a "
            "range such as [1, 8], or remove it"
        )
    return merged(POLICY, {"policy_kwargs": {"acceptable_wait_s": wait_s}})


def split_weights(args: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return `args` without the model, and the Replica's `user_config` that names it instead.

    Serve restarts an application whose `args` change, but passes a `user_config` to its replicas.
    """
    engine = dict(args.get("engine", {}))
    weights = {key: engine.pop(key, None) for key in WEIGHT_KEYS}
    return {**args, "engine": engine}, {key: value for key, value in weights.items() if value}


def _read_replicas(value: Any) -> tuple[int, int]:
    """Return the fewest and the most replicas that the setting `replicas` allows."""
    bounds = value if isinstance(value, list) else [value, value]
    if [type(each) for each in bounds] == [int, int]:
        fewest, most = bounds
        if 0 <= fewest <= most and most >= 1:
            return fewest, most
    raise ConfigError(
        f"`replicas` is {yaml_value(value)}; write a number of at least 1, or a range "
        "[FEWEST, MOST] such as [0, 8]"
    )
