"""What a redeployment keeps of the running service: its keys, its recording and its shared GPUs.

They often come from the first command's flags or environment. Omitting one later would open the
service, end its recording, or leave its replicas waiting for GPUs that the trainer holds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from ray.serve.schema import ServeApplicationSchema, ServeDeploySchema

from cluster.config import ClusterConfig
from cluster.config.loader import merged
from cluster.errors import ConfigError
from cluster.launch.serve.running_keys import fetch_target_digests
from cluster.launch.serve.serve_config import get_user_config, iter_reward_apps, update_block
from cluster.runtime import ray_private
from cluster.runtime.names import INGRESS
from cluster.runtime.serve_calls import guard_serve_call
from cluster.serving.config_checks import find_regrouping_problem, may_use_gpus
from cluster.serving.http.api_keys import ADMIN_KEY_DIGESTS_SETTING, KEY_DIGESTS_SETTING


def keep_running_settings(schema: ServeDeploySchema, dropped: Collection[str]) -> list[str]:
    """Add to `schema` what it omits of the applications that it replaces, and describe each part.

    Args:
        schema: A result of `with_key_digests`. It is changed in place.
        dropped: Those of `keys`, `recording` and `shared_gpus` that a flag has switched off.

    Raises:
        ConfigError: A setting would be lost, and cannot simply be kept.
    """
    notes: list[str] = []
    with guard_serve_call():
        running = ray_private.list_app_details()
    for app, config in iter_reward_apps(schema):
        name = _find_replaced(app, running)
        with guard_serve_call():
            args = ray_private.get_deployment_args(name, INGRESS) if name else ()
        old = next((each for each in args if isinstance(each, ClusterConfig)), None)
        if old is None:
            continue
        stops_sharing = old.replica.shared_gpus and not config.replica.shared_gpus
        if stops_sharing and may_use_gpus(config) and "shared_gpus" not in dropped:
            raise ConfigError(
                f"application {name!r} shares a trainer's GPUs, but the new config does not; pass "
                f"--shared-gpus {','.join(map(str, old.replica.shared_gpus))} again, or "
                "--shared-gpus none to reserve GPUs from Ray"
            )
        if name == app.name:
            problem = find_regrouping_problem(old, config)
            if problem:
                raise ConfigError(problem)
        if "keys" not in dropped:
            notes += _keep_keys(app, old, fetch_target_digests(name))
        if "recording" not in dropped:
            notes += _keep_recording(app, config, old)
    return notes


def _find_replaced(app: ServeApplicationSchema, running: Mapping[str, Any]) -> str:
    """Return the name of the running application with the same name or else route, or ""."""
    if app.name in running:
        return app.name
    routes = {each.get("route_prefix"): name for name, each in running.items()}
    return routes.get(app.route_prefix, "") if app.route_prefix else ""


def _keep_keys(
    app: ServeApplicationSchema, old: ClusterConfig, digests: Mapping[str, Any]
) -> Iterator[str]:
    values = get_user_config(app, INGRESS)
    for kind, setting, file in (
        ("API", KEY_DIGESTS_SETTING, old.http.keys_file),
        ("admin", ADMIN_KEY_DIGESTS_SETTING, old.http.admin_keys_file),
    ):
        if values[setting]:
            continue
        if digests.get(setting):
            values[setting] = digests[setting]
            yield f"Keeping the running service's {kind} keys; --drop-keys removes them."
        elif file and setting not in digests:
            raise ConfigError(
                f"the running service reads {kind} keys from {file} on its own node, but the new "
                "config has none; set them again, or pass --drop-keys"
            )
        elif setting not in digests:  # The Ingress reads its node's variable, and goes on doing so.
            del values[setting]
            yield f"Keeping any {kind} keys in the environment of the service's node."
    update_block(app, INGRESS, user_config=values)


def _keep_recording(
    app: ServeApplicationSchema, config: ClusterConfig, old: ClusterConfig
) -> Iterator[str]:
    folder = old.recording.folder
    kept = dict[str, Any]()
    if not folder or config.recording.folder not in (None, folder):
        return
    if not config.recording.folder:
        kept["folder"] = folder
        yield f"Keeping the recording in {folder}; --recording.folder null ends it."
    is_stated = "max_mib" in (app.args.get("recording") or {})
    if not is_stated and old.recording.max_mib != config.recording.max_mib:
        kept["max_mib"] = old.recording.max_mib  # The default could delete recorded steps.
        yield f"Keeping the recording's limit of {old.recording.max_mib} MiB."
    app.args = merged(app.args, {"recording": kept})
