"""Load a short file or a Serve config, and validate all of it before anything starts.

Serve ignores unknown keys at the top level and in deployment blocks, and YAML keeps the last of two
duplicate keys, so a typo silently selects a default. Here, unknown and duplicate keys raise
ConfigError. The `args` and `user_config` of this package's applications are also validated against
their config classes and against each other.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml
from pydantic import ValidationError
from ray.serve.config import ProxyLocation
from ray.serve.schema import (
    DeploymentSchema,
    LoggingConfig,
    ServeApplicationSchema,
    ServeDeploySchema,
)

from cluster.config import ClusterConfig, WeightsConfig
from cluster.config.loader import commented_yaml, merged, packaged, parse_config, read_yaml
from cluster.data.results import JUDGE_AS_REWARD_MESSAGE
from cluster.errors import ConfigError
from cluster.launch.serve import schema_checks
from cluster.launch.serve.short_file import APP_IMPORT_PATH as APP_IMPORT_PATH
from cluster.launch.serve.short_file import ServiceConfig, expand, is_short, split_weights
from cluster.rewards.plan import RewardPlan, needs_model
from cluster.runtime.names import BATCHER, DEPLOYMENTS, INGRESS, REPLICA, REWARDS
from cluster.serving import config_checks as check
from cluster.serving.http.api_keys import KeyRing, make_admin_key_warning
from cluster.serving.http.keyless import must_identify_callers
from cluster.serving.replica.loaded import apply_weights_config

LOCAL = packaged("serve_local.yaml")
"""The config that serves the built-in model on a CPU."""
SHIPPED_MODEL = "sfairXC/FsfairX-LLaMA3-RM-v0.1"
SHIPPED_REVISION = "94fad49f1b3227aa8b566f415a335adb68ec544c"


def load_config_file(
    path: Path,
    args: Mapping[str, Any] | None = None,
    *,
    files_here: bool = True,
    checkpoint: Mapping[str, Any] | None = None,
    host: str | None = None,
    num_replicas: int | None = None,
) -> ServeDeploySchema:
    """Load and validate a Serve config file.

    Args:
        path: The YAML file: a short file or a Serve config.
        args: Overrides for the top level of a short file, or for the `args` of a Serve config's
            only reward-cluster application. The other overrides apply there too.
        files_here: Whether to reject model folders that do not exist on this machine.
        checkpoint: A `model`, a `revision` or both, which replace those in the file.
        host: The address to listen on, instead of the file's `http_options.host`.
        num_replicas: A fixed number of model replicas, instead of the file's. If `args` names
            shared GPUs, the default is the number that they call for.

    Raises:
        ConfigError: The file is invalid. The message lists every problem.
    """
    values = read_yaml(path)
    is_expanded = is_short(values)
    if is_expanded:
        values = _expand_file(values, path, args or {}, checkpoint or {})
    schema = _validate_schema(ServeDeploySchema, values, path)
    if schema.logging_config is None:  # By default Serve prints every request on the console.
        schema.logging_config = LoggingConfig(enable_access_log=False)
    if host:
        schema.http_options.host = host
    problems = list(schema_checks.find_unknown_keys_recursively(schema, values, ""))
    if args or checkpoint or num_replicas:
        app = schema.applications[0] if is_expanded else _get_only_app(schema, path)
        if not is_expanded:
            app.args = merged(app.args, args or {})
            _replace_checkpoint(app, checkpoint or {})
        _apply_model_flags(app, path, args or {}, checkpoint or {}, num_replicas)
    for app in schema.applications:
        if app.import_path == APP_IMPORT_PATH:
            app.args = _with_absolute_recording(app.args)
    problems += _find_problems(schema, files_here)
    _raise_problems(path, problems)
    for app, config in iter_reward_apps(schema):
        is_private = must_identify_callers(config.http, app.model_dump(exclude_unset=True))
        if is_private and "proxy_location" not in values:
            # With Serve's default, a proxy on every node, a service cannot identify its callers.
            schema.proxy_location = ProxyLocation.HeadOnly
        if not needs_model(config):  # Serve rejects a Replica block if no Replica is deployed.
            app.deployments = [block for block in app.deployments if block.name != REPLICA]
        elif path == LOCAL:
            _move_weights(app)
    return schema


def format_expansion(path: Path) -> str:
    """Validate a short file, and return its Serve config as YAML. Raises ConfigError."""
    values = read_yaml(path)
    if not is_short(values):
        raise ConfigError(f"{path} is a Serve config already; pass it to Ray as it is")
    expansion = _expand_file(values, path, {}, {})
    for app in expansion["applications"]:
        app["args"] = _with_absolute_recording(app["args"])
    schema = _validate_schema(ServeDeploySchema, expansion, path)
    _raise_problems(path, list(_find_problems(schema, files_here=False)))
    return yaml.dump(expansion, Dumper=_PortableDumper, sort_keys=False, allow_unicode=True)


class _PortableDumper(yaml.SafeDumper):
    """Also quotes texts such as `N` and `1e-6`, which KubeRay would read as other types."""


_PortableDumper.add_implicit_resolver("tag:yaml.org,2002:bool", re.compile("[yYnN]$"), None)
_PortableDumper.add_implicit_resolver(
    "tag:yaml.org,2002:float", re.compile(r"[-+]?[\d.]+[eE][-+]?\d+$"), None
)


def _expand_file(
    values: Mapping[str, Any], path: Path, args: Mapping[str, Any], checkpoint: Mapping[str, Any]
) -> dict[str, Any]:
    values = merged(values, args)
    if checkpoint:
        values = merged(values, {"engine": checkpoint})
    if _names_shared_gpus(args):
        values = values | {"replicas": None, "acceptable_wait_s": None}
    try:
        return expand(values)
    except ConfigError as error:
        raise ConfigError(f"invalid config file {path}:\n  {error.message}") from None


def _names_shared_gpus(args: Mapping[str, Any]) -> bool:
    return bool((args.get("replica") or {}).get("shared_gpus"))


def _apply_model_flags(
    app: ServeApplicationSchema,
    path: Path,
    args: Mapping[str, Any],
    checkpoint: Mapping[str, Any],
    num_replicas: int | None,
) -> None:
    """Set the number of replicas that flags ask for, and refuse flags that need a model."""
    shares_gpus = _names_shared_gpus(args)
    if not (checkpoint or num_replicas or shares_gpus):
        return
    config = parse_config(ClusterConfig, app.args)
    if needs_model(config):
        if num_replicas or shares_gpus:
            fix_replica_count(app, REPLICA, num_replicas or check.count_shared_replicas(config))
    elif num_replicas:
        raise ConfigError(f"--num-replicas has no effect, because {path} has no model; omit it")
    elif checkpoint:
        raise ConfigError(
            f"--model has no effect, because no entry of `rewards` in {path} has `model: true`; "
            "add such an entry, or omit --model"
        )
    elif not check.may_use_gpus(config):
        # One job script may serve configs with and without a model.
        app.args = merged(app.args, {"replica": {"shared_gpus": []}})


def _with_absolute_recording(args: dict[str, Any]) -> dict[str, Any]:
    """Resolve `recording.folder` here, since the service's processes work in other folders."""
    recording = args.get("recording")
    folder = recording.get("folder") if isinstance(recording, Mapping) else None
    if not folder or not isinstance(folder, str) or folder.startswith("~"):
        return args
    return merged(args, {"recording": {"folder": str(Path(folder).absolute())}})


def _move_weights(app: ServeApplicationSchema) -> None:
    app.args, weights = split_weights(app.args)
    update_block(app, REPLICA, user_config=weights)


def fix_replica_count(app: ServeApplicationSchema, name: str, n: int, **options: Any) -> None:
    """Give the deployment `name` exactly `n` replicas, and further `options` of its block."""
    scaling = get_block(app, name).get("autoscaling_config")
    if scaling:
        bounds = dict.fromkeys(("min_replicas", "initial_replicas", "max_replicas"), n)
        update_block(app, name, autoscaling_config=scaling | bounds, **options)
    else:
        update_block(app, name, num_replicas=n, **options)


def list_hub_models(schema: ServeDeploySchema) -> list[str]:
    """Return the served models that are neither built in nor folders on this machine."""
    from cluster.checkpoint import BUILT_IN_MODELS

    models = [
        get_user_config(app, REPLICA).get("model") or config.engine.model
        for app, config in iter_reward_apps(schema)
        if needs_model(config)
    ]
    return [name for name in models if name not in BUILT_IN_MODELS and not Path(name).is_dir()]


def _replace_checkpoint(app: ServeApplicationSchema, checkpoint: Mapping[str, Any]) -> None:
    """Override the model or revision in the application's config with those in `checkpoint`.

    The Replica's `user_config` is changed if it already selects the model. That allows a rolling
    update, whereas changing `args` restarts the replicas.
    """
    if not checkpoint:
        return
    weights = get_user_config(app, REPLICA)
    if weights.get("model") or weights.get("revision"):
        update_block(app, REPLICA, user_config={**weights, **checkpoint})
    if not weights.get("model") or "model" in (app.args.get("engine") or {}):
        app.args = merged(app.args, {"engine": checkpoint})


def find_warnings(schema: ServeDeploySchema) -> Iterator[str]:
    """Yield a warning for each setting that is valid, but probably not intended."""
    yield from find_revision_warnings(schema)
    for app, config in iter_reward_apps(schema):
        yield from check.find_counter_warnings(config, get_block(app, REPLICA))


def find_revision_warnings(schema: ServeDeploySchema) -> Iterator[str]:
    """Yield a warning if a Hub model other than FsfairX has the revision of the shipped config."""
    for app, _ in iter_reward_apps(schema):
        weights = get_user_config(app, REPLICA)
        model = weights.get("model") or SHIPPED_MODEL
        is_other = model != SHIPPED_MODEL and not Path(model).is_dir()
        if is_other and weights.get("revision") == SHIPPED_REVISION:
            yield (
                f"the model is {model!r}, but its revision is still a commit of "
                f"{SHIPPED_MODEL}; remove it, or set a commit of the new model"
            )


def find_admin_key_warnings(schema: ServeDeploySchema) -> Iterator[str]:
    """Yield a warning for each application in which any client may call `/sleep`.

    This applies if the application has API keys or `http.open_to_network`, but no admin key.
    """
    for app, config in iter_reward_apps(schema):
        if schema.proxy_location == "Disabled" or app.route_prefix is None:
            continue
        keys = KeyRing.from_user_config(get_user_config(app, INGRESS), config.http)
        warning = make_admin_key_warning(config, keys)
        if warning:
            yield warning


def iter_reward_apps(
    schema: ServeDeploySchema,
) -> Iterator[tuple[ServeApplicationSchema, ClusterConfig]]:
    """Yield each reward-cluster application with its parsed `args`, or raise ConfigError."""
    for app in schema.applications:
        if app.import_path == APP_IMPORT_PATH:
            yield app, parse_config(ClusterConfig, app.args)


def _get_only_app(schema: ServeDeploySchema, path: Path) -> ServeApplicationSchema:
    apps = [app for app in schema.applications if app.import_path == APP_IMPORT_PATH]
    if len(apps) != 1:
        raise ConfigError(
            f"{path} has {len(apps)} applications of `{APP_IMPORT_PATH}`, but command-line flags "
            "can override settings only if there is exactly one; omit the flags, and set the "
            "values in each application's `args`"
        )
    return apps[0]


def _validate_schema(model: type[ServeDeploySchema], values: Any, path: Path) -> ServeDeploySchema:
    try:
        return model.model_validate(values)
    except ValidationError as error:
        raise ConfigError(f"{path} is not a valid Serve config: {error}") from None


def _raise_problems(path: Path, problems: list[str]) -> None:
    if problems:
        raise ConfigError("\n  ".join([f"invalid config file {path}:", *problems]))


def _find_problems(schema: ServeDeploySchema, files_here: bool) -> Iterator[str]:
    for app in schema.applications:
        for deployment in app.deployments:
            block = deployment.model_dump(exclude_unset=True)
            yield from schema_checks.find_deployment_problems(
                f"{app.name}.{deployment.name}", block
            )
            if app.import_path == APP_IMPORT_PATH and deployment.name not in DEPLOYMENTS:
                yield (
                    f"{app.name}: unknown deployment {deployment.name!r}; known: "
                    f"{', '.join(DEPLOYMENTS)}"
                )
        if app.import_path == APP_IMPORT_PATH:
            yield from schema_checks.find_policy_problems(app, get_block(app, BATCHER))
            yield from _find_app_problems(app, schema, files_here)


def _find_app_problems(
    app: ServeApplicationSchema, schema: ServeDeploySchema, files_here: bool
) -> Iterator[str]:
    """Yield error messages for an application's `args` and its deployments' related settings."""
    replica = get_block(app, REPLICA)
    weights = replica.get("user_config") or {}
    try:
        parsed_weights = parse_config(WeightsConfig, weights)
    except ConfigError as error:
        parsed_weights = WeightsConfig()
        yield error.message
    try:
        config = parse_config(ClusterConfig, app.args)
        if needs_model(config):
            config = replace(config, engine=apply_weights_config(config.engine, parsed_weights))
        check.check_cluster_config(config)
        keys = KeyRing.from_user_config(get_user_config(app, INGRESS), config.http)
    except ConfigError as error:
        yield error.message
        return
    plan = RewardPlan.from_config(config)
    if get_block(app, REWARDS) and not (plan and plan.function_names):
        yield (
            f"{app.name}: the {REWARDS} deployment exists only for a rule, call or judge in "
            "args.rewards; add one, or remove the deployment's block"
        )
    judges = {each.name for each in schema.applications if _serves_judge(each)}
    for name, reward in config.rewards.items():
        if reward.app in judges and not reward.adapter:
            yield f"{app.name}: rewards.{name}: {JUDGE_AS_REWARD_MESSAGE}"
    yield from check.find_model_conflict(app.args, weights)
    if problem := check.find_missing_model(config, replica):
        yield f"{app.name}: {problem}"
    if needs_model(config):
        yield from check.find_gpu_problems(config, replica)
    elif weights.get("model") or weights.get("adapters"):
        yield (
            f"{app.name}: the Replica block names a model, but no reward uses it; add a reward "
            "with `model: true`, or remove the block"
        )
    if files_here:
        yield from check.find_missing_folders(config.engine)
        yield from check.find_missing_interpreter(config, replica)
    if schema.proxy_location != "Disabled" and app.route_prefix is not None:
        problem = check.find_exposure_problem(config, schema.http_options.host, len(keys))
        yield from [problem] if problem else []


def _serves_judge(app: ServeApplicationSchema) -> bool:
    engine = app.args.get("engine") if app.import_path == APP_IMPORT_PATH else None
    return isinstance(engine, Mapping) and engine.get("head") == "judge"


def get_block(app: ServeApplicationSchema, name: str) -> dict[str, Any]:
    """Return the config block of the deployment `name`, or an empty dict."""
    blocks = (d for d in app.deployments if d.name == name)
    return next((d.model_dump(exclude_unset=True) for d in blocks), {})


def get_adapters(config: ClusterConfig, weights: Mapping[str, Any]) -> Mapping[str, str]:
    """Return the adapters that a Replica loads if `weights` is its `user_config`."""
    adapters: Mapping[str, str] | None = weights.get("adapters")
    return config.engine.adapters if adapters is None else adapters


def get_user_config(app: ServeApplicationSchema, name: str) -> dict[str, Any]:
    """Return the `user_config` of the deployment `name`, or an empty dict."""
    return get_block(app, name).get("user_config") or {}


def update_block(app: ServeApplicationSchema, name: str, **options: Any) -> None:
    """Set `options` in the config block of the deployment `name`, which is added if missing."""
    values: dict[str, Any] = get_block(app, name) | options | {"name": name}
    blocks = {block.name: block for block in app.deployments}
    blocks[name] = DeploymentSchema(**values)
    app.deployments = list(blocks.values())  # Serve ignores a field that was never assigned.


def format_every_setting() -> str:
    """Return a short file for the model of `serve --local`, with every key listed and explained."""
    [app] = read_yaml(LOCAL)["applications"]
    return commented_yaml(ServiceConfig, parse_config(ServiceConfig, app["args"]))
