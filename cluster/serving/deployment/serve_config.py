"""Load a Serve YAML config and validate all of it before anything starts.

Serve ignores unknown keys at the top level and in deployment blocks, and YAML keeps the last of two
duplicate keys, so a typo silently selects a default. Here, unknown and duplicate keys raise
ConfigError. The `args` and `user_config` of this package's applications are also validated against
their config classes and against each other.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from inspect import signature
from pathlib import Path
from typing import Any

import yaml
from pydantic import BaseModel, ValidationError
from ray.serve.config import (
    AutoscalingConfig,
    AutoscalingPolicy,
    ProxyLocation,
    RequestRouterConfig,
)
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
from cluster.rewards.plan import RewardPlan, needs_model
from cluster.serving import config_checks as check
from cluster.serving.autoscaling import TokenPolicy
from cluster.serving.http.api_keys import KeyRing, make_admin_key_warning
from cluster.serving.http.keyless import must_identify_callers
from cluster.serving.names import APP, BATCHER, DEPLOYMENTS, INGRESS, REPLICA, REWARDS

LOCAL = packaged("serve_local.yaml")
"""The config that serves the built-in model on a CPU."""
SHIPPED_MODEL = "sfairXC/FsfairX-LLaMA3-RM-v0.1"
SHIPPED_REVISION = "94fad49f1b3227aa8b566f415a335adb68ec544c"
APP_IMPORT_PATH = "cluster.serving.app:build"
POLICY_IMPORT_PATH = "cluster.serving.autoscaling:TokenPolicy"
FREE_FORM_SECTIONS: dict[str, type[BaseModel]] = {
    "autoscaling_config": AutoscalingConfig,
    "request_router_config": RequestRouterConfig,
}
"""Maps a section of a deployment's config to the pydantic model that validates it. Serve's own
schema does not check the keys of these sections."""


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
        path: The YAML file: Serve's config, or only the `args` of one application.
        args: Overrides for the `args` of the file's only reward-cluster application.
        files_here: Whether to reject model folders that do not exist on this machine.
        checkpoint: A `model`, a `revision` or both, which replace those in the file.
        host: The address to listen on, instead of the file's `http_options.host`.
        num_replicas: A fixed number of model replicas, instead of the file's. If `args` names
            shared GPUs, the default is the number that they call for.

    Raises:
        ConfigError: The file is invalid. The message lists every problem.
    """
    values = _complete(read_yaml(path))
    schema = _validate_schema(ServeDeploySchema, values, path)
    if schema.logging_config is None:  # By default Serve prints every request on the console.
        schema.logging_config = LoggingConfig(enable_access_log=False)
    if host:
        schema.http_options.host = host
    if args:
        app = _get_only_app(schema, path)
        app.args = merged(app.args, args)
    if checkpoint:
        _replace_checkpoint(_get_only_app(schema, path), checkpoint)
    problems = list(_find_unknown_keys_recursively(schema, values, ""))
    if not num_replicas and args and (args.get("replica") or {}).get("shared_gpus"):
        app = _get_only_app(schema, path)
        config = parse_config(ClusterConfig, app.args)
        if needs_model(config):
            num_replicas = check.count_shared_replicas(config)
        else:  # One job script may serve configs with and without a model.
            app.args = merged(app.args, {"replica": {"shared_gpus": []}})
    if num_replicas:
        set_num_replicas(schema, path, num_replicas)
    problems += _find_problems(schema, files_here)
    if problems:
        raise ConfigError("\n  ".join([f"invalid config file {path}:", *problems]))
    for app, config in iter_reward_apps(schema):
        is_private = must_identify_callers(config.http, app.model_dump(exclude_unset=True))
        if is_private and "proxy_location" not in values:
            # With Serve's default, a proxy on every node, a service cannot identify its callers.
            schema.proxy_location = ProxyLocation.HeadOnly
        if not needs_model(config):  # Serve rejects a Replica block if no Replica is deployed.
            app.deployments = [block for block in app.deployments if block.name != REPLICA]
            if checkpoint:
                raise ConfigError(
                    f"--model has no effect, because no entry of `args.rewards` in {path} has "
                    "`model: true`; add such an entry, or omit --model"
                )
        elif path == LOCAL:
            _move_model_to_user_config(app, config)
    return schema


def _complete(values: dict[str, Any]) -> dict[str, Any]:
    """Return the Serve config for a file that has only an application's `args`."""
    if "applications" in values or values.keys() <= ServeDeploySchema.model_fields.keys():
        return values
    app = {"name": APP, "route_prefix": "/", "import_path": APP_IMPORT_PATH, "args": values}
    return read_yaml(LOCAL) | {"applications": [app]}


def _move_model_to_user_config(app: ServeApplicationSchema, config: ClusterConfig) -> None:
    """Name the model outside `args`, so that deploying another one restarts nothing."""
    weights = {"model": config.engine.model, "revision": config.engine.revision}
    update_block(app, REPLICA, user_config=weights)
    engine = {k: v for k, v in app.args["engine"].items() if k not in ("model", "revision")}
    app.args = {**app.args, "engine": engine}


def set_num_replicas(schema: ServeDeploySchema, path: Path, n: int) -> None:
    """Fix the number of model replicas. Raises ConfigError if the config at `path` has no model."""
    app = _get_only_app(schema, path)
    if not needs_model(parse_config(ClusterConfig, app.args)):
        raise ConfigError(f"--num-replicas has no effect, because {path} has no model; omit it")
    fix_replica_count(app, REPLICA, n)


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
    from cluster.engine.checkpoint import BUILT_IN_MODELS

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
                f"user_config.model is {model!r}, but user_config.revision is still a commit of "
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


def _find_problems(schema: ServeDeploySchema, files_here: bool) -> Iterator[str]:
    for app in schema.applications:
        for deployment in app.deployments:
            block = deployment.model_dump(exclude_unset=True)
            yield from _find_deployment_problems(f"{app.name}.{deployment.name}", block)
            if app.import_path == APP_IMPORT_PATH and deployment.name not in DEPLOYMENTS:
                yield (
                    f"{app.name}: unknown deployment {deployment.name!r}; known: "
                    f"{', '.join(DEPLOYMENTS)}"
                )
        if app.import_path == APP_IMPORT_PATH:
            yield from _find_policy_problems(app)
            yield from _find_app_problems(app, schema, files_here)


def _find_app_problems(
    app: ServeApplicationSchema, schema: ServeDeploySchema, files_here: bool
) -> Iterator[str]:
    """Yield error messages for an application's `args` and its deployments' related settings."""
    replica = get_block(app, REPLICA)
    weights = replica.get("user_config") or {}
    try:
        parse_config(WeightsConfig, weights)
    except ConfigError as error:
        yield error.message
    try:
        config = parse_config(ClusterConfig, app.args)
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
        yield from check.find_missing_folders(config, weights)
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


def get_user_config(app: ServeApplicationSchema, name: str) -> dict[str, Any]:
    """Return the `user_config` of the deployment `name`, or an empty dict."""
    return get_block(app, name).get("user_config") or {}


def update_block(app: ServeApplicationSchema, name: str, **options: Any) -> None:
    """Set `options` in the config block of the deployment `name`, which is added if missing."""
    values: dict[str, Any] = get_block(app, name) | options | {"name": name}
    blocks = {block.name: block for block in app.deployments}
    blocks[name] = DeploymentSchema(**values)
    app.deployments = list(blocks.values())  # Serve ignores a field that was never assigned.


def _find_policy_problems(app: ServeApplicationSchema) -> Iterator[str]:
    """Yield autoscaling policy errors, which Serve would only raise inside its controller."""
    policy = app.autoscaling_policy or {}
    where = f"{app.name}.autoscaling_policy"
    yield from _find_unknown_keys(AutoscalingPolicy, policy, where)
    if policy.get("policy_function") != POLICY_IMPORT_PATH:
        return
    given = policy.get("policy_kwargs") or {}
    yield from _find_policy_kwargs_problems(given, f"{where}.policy_kwargs")
    reports = get_block(app, BATCHER).get("autoscaling_config")
    if not reports:
        yield (
            f"{where}: the {BATCHER} deployment would send no load reports to this policy; give "
            f"{BATCHER} an autoscaling_config with min_replicas equal to max_replicas"
        )
        return
    report_interval_s = AutoscalingConfig(**reports).metrics_interval_s
    if given.get("stale_s", report_interval_s) < report_interval_s:
        yield (
            f"{where}.policy_kwargs.stale_s must be at least the {report_interval_s:g} s between "
            f"two reports ({BATCHER}.autoscaling_config.metrics_interval_s), or the service never "
            "scales"
        )


def _find_policy_kwargs_problems(given: Mapping[str, Any], where: str) -> Iterator[str]:
    known = sorted(signature(TokenPolicy).parameters)
    for name in given.keys() - known:
        yield f"unknown key {name!r} in {where}; known: {', '.join(known)}"
    yield from check.find_non_finite(given, where)
    try:
        TokenPolicy(**{name: value for name, value in given.items() if name in known})
    except (TypeError, ValueError) as error:
        yield f"{where}: {error}"


def _find_deployment_problems(where: str, block: Mapping[str, Any]) -> Iterator[str]:
    for name, model in FREE_FORM_SECTIONS.items():
        given = block.get(name)
        if not isinstance(given, Mapping):
            continue
        unknown = list(_find_unknown_keys(model, given, f"{where}.{name}"))
        yield from unknown or _find_invalid_values(model, given, f"{where}.{name}")


def _find_invalid_values(
    model: type[BaseModel], given: Mapping[str, Any], where: str
) -> Iterator[str]:
    """Validate `given`, the config section named `where`, with `model`; yield error messages.

    Serve would report these errors, such as `min_replicas` above `max_replicas`, only at deploy
    time.
    """
    try:
        model(**given)
    except ValidationError as error:
        for problem in error.errors():
            yield f"{where}: {problem['msg']}"
    except ValueError as error:
        yield f"{where}: {error}"


def _find_unknown_keys_recursively(model: BaseModel, values: Any, where: str) -> Iterator[str]:
    """Yield a problem for each key of `values`, at any depth, that `model` does not define."""
    yield from _find_unknown_keys(type(model), values, where)
    for name in type(model).model_fields.keys() & values.keys():
        parsed = getattr(model, name)
        given = values[name]
        pairs = zip(parsed, given, strict=True) if isinstance(parsed, list) else [(parsed, given)]
        for inner, inner_values in pairs:
            if isinstance(inner, BaseModel) and isinstance(inner_values, Mapping):
                part = inner_values.get("name", name)
                inside = f"{where}.{part}" if where else part
                yield from _find_unknown_keys_recursively(inner, inner_values, inside)


def _find_unknown_keys(
    model: type[BaseModel], values: Mapping[str, Any], where: str
) -> Iterator[str]:
    known = sorted(model.model_fields)
    for name in values:
        if name not in known:
            yield f"unknown key {name!r} in {where or 'the top level'}; known: {', '.join(known)}"


_ARGS = re.compile(r"(?m)^( *)args:\n(?:\1 +.*\n)+")
"""Matches an application's `args:` line in a Serve YAML file, and the lines nested under it."""


def format_full_config() -> str:
    """Return the config of `serve --local`, with every key of `args` listed and explained."""
    text = packaged("serve_local.yaml").read_text()
    match = _ARGS.search(text)
    assert match is not None
    args = yaml.safe_load(match[0])["args"]
    indent = len(match[1])
    every_key = commented_yaml(ClusterConfig, parse_config(ClusterConfig, args), indent + 2)
    return text.replace(match[0], f"{match[1]}args:\n{every_key}")
