"""What `serve` does about the running applications that its config updates, replaces or deletes.

Serve deletes every application that a submitted config omits. Unless the user allows it, `serve`
submits no config that takes an application, a reward or an adapter away from a job. A job may ask
for any of an application's rewards and adapters in its next call, so all of them count as in use.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from functools import cache
from typing import Any

from ray.serve.schema import ServeApplicationSchema, ServeDeploySchema

from cluster.config import ClusterConfig
from cluster.errors import ConfigError
from cluster.launch.serve.app_users import list_users
from cluster.launch.serve.hidden_credentials import with_hidden_credentials
from cluster.launch.serve.serve_config import get_adapters, get_user_config, iter_reward_apps
from cluster.rewards.plan import needs_model
from cluster.runtime import ray_private
from cluster.runtime.names import BATCHER, INGRESS, REPLICA
from cluster.runtime.serve_calls import guard_serve_call

MODEL_CHANGE = "the model"


def check_replacements(schema: ServeDeploySchema, may_drop: bool) -> list[str]:
    """Return a line for each running application that submitting `schema` would affect.

    Raises:
        ConfigError: A job would lose an application, reward or adapter, and `may_drop` is false.
    """
    with guard_serve_call():
        found = ray_private.list_app_details()
    running = {name: each for name, each in found.items() if each["status"] != "DELETING"}
    services = [name for name, each in running.items() if BATCHER in each["deployments"]]
    configs = {name: _fetch_config(name) for name in services}
    submitted = _read_submitted(schema)
    find_users = cache(list_users)
    lines = []
    losses = []
    for name, details in running.items():
        if name in submitted:
            replacement, new = submitted[name]
            line = _describe_update(replacement, configs.get(name), new)
            loss = _describe_loss(replacement, details, configs.get(name), new)
        elif details["source"] == "declarative":
            line = f"WARNING: deleting the application {name!r}, which this config does not list."
            loss = f"delete the application {name!r}"
        else:
            continue
        callers = [app for app in services if app == name or _calls(configs[app], name)]
        users = ", ".join(dict.fromkeys(user for app in callers for user in find_users(app)))
        if users:
            line += f" It is used by {users}; `reward-cluster run` gives each job its own service."
        lines.append(line)
        if loss and users:
            losses.append(f"{loss}, which is used by {users}")
        elif loss and _is_foreign(details):
            losses.append(f"{loss}, which is no reward service, so its users are unknown")
    if losses and not may_drop:
        raise ConfigError(
            f"this config would {'; and '.join(losses)}. Nothing was changed. Add what is missing "
            "to the config, give your job its own service with `reward-cluster run`, or pass "
            "--drop-in-use to deploy anyway"
        )
    return lines


def _read_submitted(
    schema: ServeDeploySchema,
) -> dict[str, tuple[ServeApplicationSchema, ClusterConfig | None]]:
    """Return each application as Serve gets it, with its settings if it is a reward service."""
    hidden = with_hidden_credentials(schema)
    configs = {app.name: config for app, config in iter_reward_apps(hidden)}
    return {app.name: (app, configs.get(app.name)) for app in hidden.applications}


def _fetch_config(app: str) -> ClusterConfig | None:
    with guard_serve_call():
        args = ray_private.get_deployment_args(app, INGRESS)
    return next((each for each in args if isinstance(each, ClusterConfig)), None)


def _is_foreign(details: Mapping[str, Any]) -> bool:
    """An application that failed to build has no deployments, and so no users."""
    return bool(details["deployments"]) and BATCHER not in details["deployments"]


def _describe_update(
    app: ServeApplicationSchema, old: ClusterConfig | None, new: ClusterConfig | None
) -> str:
    changes = _list_changes(app, old or new, new) if new else None
    verb = "Updating" if changes in ([], [MODEL_CHANGE]) else "Replacing"
    changed = f" (changed: {', '.join(changes)})" if changes else ""
    return f"{verb} the running application {app.name!r}{changed}."


def _list_changes(app: ServeApplicationSchema, old: ClusterConfig, new: ClusterConfig) -> list[str]:
    with guard_serve_call():
        replica = ray_private.get_deployment_target(app.name, REPLICA)
    changes = [f.name for f in fields(new) if getattr(old, f.name) != getattr(new, f.name)]
    weights = get_user_config(app, REPLICA)
    if weights and replica and weights != replica.user_config:
        return [*changes, MODEL_CHANGE]
    return changes


def _describe_loss(
    app: ServeApplicationSchema,
    details: Mapping[str, Any],
    old: ClusterConfig | None,
    new: ClusterConfig | None,
) -> str:
    """Say what callers lose when `new` replaces the application's settings, or return ""."""
    name = app.name
    if _is_foreign(details):
        return f"replace the application {name!r}" if new else ""
    if old is None:
        return ""
    if new is None:
        return f"replace the application {name!r}"
    dropped = [f"the reward {each!r}" for each in old.rewards if each not in new.rewards]
    if not old.rewards and not needs_model(new):
        dropped.append("the model")
    dropped += [f"the adapter {each!r}" for each in _list_dropped_adapters(app, old, new)]
    return f"drop {' and '.join(dropped)} from the application {name!r}" if dropped else ""


def _list_dropped_adapters(
    app: ServeApplicationSchema, old: ClusterConfig, new: ClusterConfig
) -> list[str]:
    with guard_serve_call():
        replica = ray_private.get_deployment_target(app.name, REPLICA)
    if replica is None:
        return []
    kept = get_adapters(new, get_user_config(app, REPLICA))
    return [name for name in get_adapters(old, replica.user_config or {}) if name not in kept]


def _calls(config: ClusterConfig | None, app: str) -> bool:
    """Return whether a service gets one of its rewards from the application `app`."""
    rewards = config.rewards.values() if config else ()
    return any(each.app == app or (each.judge and each.judge.app == app) for each in rewards)
