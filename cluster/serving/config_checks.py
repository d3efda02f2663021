"""Checks for settings that are valid individually but cannot work together.

Each check yields one line per problem, naming the settings and the remedy. The checks treat Serve's
config blocks as plain mappings and start no processes.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import fields
from itertools import permutations
from pathlib import Path
from typing import Any

from cluster.config import ALL_GPUS, ClusterConfig, EngineConfig, ReplicaConfig, find_conflicts
from cluster.config.model_choice import describe_missing_model
from cluster.data.transforms import check as check_transforms
from cluster.errors import ConfigError
from cluster.rewards.gpu_layout import GpuLayout, has_gpu_functions
from cluster.rewards.plan import needs_model
from cluster.rewards.validation import find_reward_problems as reward_problems
from cluster.runtime.names import STOP_COMMAND

LOOPBACK = frozenset({"127.0.0.1", "::1", "localhost"})
_DEVICE = re.compile(r"auto|cpu|cuda(:\d+)?")
_GPU_ID = re.compile(r"0|[1-9][0-9]*|(GPU|MIG)-[0-9a-fA-F-]+")
VLLM_SETTINGS = frozenset(
    {"model", "revision", "adapters", "device", "tensor_parallel", "dtype", "compute", "numerics"}
    | {"head_dtype", "layers", "prompt_cache_mib", "gpu_memory_utilization", "max_tokens"}
    | {"token_budget", "bos", "truncate", "retemplate", "chat_template", "policy"}
    | {"trust_remote_code", "answer_only", "pad_token"}
)
"""The engine settings that apply with `replica.backend: vllm`. The others must not be set."""
_NOT_WITH_VLLM = {
    "head": "computes only a linear `score` head, not custom heads or a judge's probabilities",
    "label": "serves only models with one output",
    "activation": "returns only raw logits",
    "quantization": "does not quantize at load, but serves quantized checkpoints",
    "images": "reads only text",
    "image_processor": "reads only text",
    "verify_at_start": "makes its own comparison with Transformers",
}


def check_cluster_config(config: ClusterConfig) -> None:
    """Raise ConfigError if the settings would make some requests impossible to score."""
    check_transforms(config.http.transforms)
    problems = [
        *_find_budget_problems(config),
        *_find_device_problems(config),
        *_find_shared_gpu_problems(config),
        *_find_vllm_problems(config),
        *reward_problems(config),
    ]
    problems += find_conflicts(config.engine)
    if (folder := config.recording.folder) and not folder.startswith(("/", "~/")):
        problems.append(
            f"recording.folder is {folder!r}, but the service's processes have their own working "
            "directories; write an absolute path"
        )
    if problems:
        raise ConfigError("\n".join(problems))


def find_missing_model(config: ClusterConfig, block: Mapping[str, Any]) -> str | None:
    """Return an error message if the service needs a model, and nothing names one.

    `block` is the Replica deployment's config.
    """
    weights = block.get("user_config") or {}
    if config.engine.model or weights.get("model") or not needs_model(config):
        return None
    return describe_missing_model("`engine.model` (--model)")


def find_missing_folders(engine: EngineConfig) -> Iterator[str]:
    """Yield a problem for each local model or adapter folder that does not exist."""
    adapters = {f"the adapter {name}": model for name, model in engine.adapters.items()}
    for name, model in {"the model": engine.model, **adapters}.items():
        if model and model.startswith(("/", "./", "../", "~")) and not Path(model).is_dir():
            yield f"{name} is {model!r}, but there is no such folder on this machine"


def find_missing_interpreter(config: ClusterConfig, block: Mapping[str, Any]) -> Iterator[str]:
    """Yield a problem if vLLM's replicas name a Python that does not exist, which Ray would retry.

    `block` is the Replica deployment's config.
    """
    runtime_env = (block.get("ray_actor_options") or {}).get("runtime_env") or {}
    python = runtime_env.get("py_executable", "").partition(" ")[0]
    if config.replica.backend == "vllm" and python.startswith("/") and not Path(python).exists():
        yield (
            f"the Replica's py_executable is {python!r}, but there is no such file on this "
            "machine; set it to the Python of an environment with vLLM and reward-cluster"
        )


def find_model_conflict(args: Mapping[str, Any], weights: Mapping[str, Any]) -> Iterator[str]:
    """Yield an error message if a Serve config names two different models.

    It compares `engine.model` in `args` (the application's arguments) with `model` in `weights`
    (the Replica deployment's `user_config`).
    """
    engine = args.get("engine")
    named = engine.get("model") if isinstance(engine, Mapping) else None
    if named and weights.get("model") and named != weights["model"]:
        yield (
            f"engine.model is {named!r}, but the replicas would serve user_config.model, which is "
            f"{weights['model']!r}. Remove engine.model; changing user_config.model then triggers "
            "a rolling update"
        )


def find_gpu_problems(config: ClusterConfig, block: Mapping[str, Any]) -> Iterator[str]:
    """Yield each conflict between the Replica's `ray_actor_options` and the engine's device."""
    if config.replica.shared_gpus:
        n_replicas = None if shares_all_gpus(config.replica) else count_shared_replicas(config)
        yield from find_shared_replica_problems(block, n_replicas)
        return
    options = block.get("ray_actor_options")
    device = config.engine.device
    if options is None and device.startswith("cuda"):
        options = {"num_gpus": config.engine.tensor_parallel}
    if not isinstance(options, Mapping) or config.replica.backend == "sleep":
        return
    n_gpus = options.get("num_gpus") or 0
    n_devices = config.engine.tensor_parallel
    if device.startswith("cuda") and not n_gpus:
        yield (
            f"engine.device is {device!r} but replicas reserve no GPU; set num_gpus: {n_devices}, "
            "or name a trainer's GPU in replica.shared_gpus"
        )
    elif device == "cpu" and n_gpus:
        yield f"engine.device is 'cpu' but each replica reserves {n_gpus:g} GPU; remove num_gpus"
    if n_devices > 1 and n_gpus not in (0, n_devices):
        yield (
            f"engine.tensor_parallel is {n_devices} but each replica reserves {n_gpus:g} GPU; set "
            f"num_gpus: {n_devices}"
        )
    utilization = config.engine.gpu_memory_utilization or 0
    if 0 < n_gpus < utilization and config.engine.prompt_cache_mib is None:
        yield (
            f"engine.gpu_memory_utilization is {utilization:g} but each replica reserves only "
            f"{n_gpus:g} GPU; remove it, and set engine.prompt_cache_mib to size the prefix cache"
        )
    index = int(device.partition(":")[2] or 0) if _DEVICE.fullmatch(device) else 0
    if index and index >= n_gpus:
        yield (
            f"engine.device is {device!r} but each replica sees only {n_gpus:g} GPU, numbered from "
            "0; set engine.device to cuda, and Ray assigns the GPUs"
        )


def find_counter_warnings(config: ClusterConfig, block: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning if the replicas of the Replica's `block` come and go with their counters."""
    scaling = block.get("autoscaling_config") or {}
    is_auto = block.get("num_replicas") == "auto"
    try:  # Serve accepts numbers in quotes.
        fewest = float(scaling.get("min_replicas", 1))
        most = float(scaling.get("max_replicas", math.inf if is_auto else 1))
    except (TypeError, ValueError):  # Serve reports invalid bounds.
        return
    if config.metrics.serve_counters and fewest < most:
        yield (
            "The replicas autoscale, and Ray keeps about 85 metric series of each one that stops, "
            "so /metrics can time out within days. Set `metrics: {serve_counters: false}` or pass "
            "`--metrics.no-serve-counters`, unless your dashboards read Serve's counters of the "
            "replicas."
        )


def may_use_gpus(config: ClusterConfig) -> bool:
    """Return whether a service has a model or a function with `gpus`, which share and sleep."""
    return needs_model(config) or has_gpu_functions(config.rewards)


def shares_all_gpus(config: ReplicaConfig) -> bool:
    """Return whether the replicas take all GPUs, whose number only the cluster knows."""
    return tuple(config.shared_gpus) == (ALL_GPUS,)


def group_gpus(ids: Sequence[int | str], size: int) -> list[tuple[str, ...]]:
    """Split `replica.shared_gpus` into the GPUs of each replica, which has `size` of them."""
    return [tuple(map(str, ids[i : i + size])) for i in range(0, len(ids), size)]


def count_shared_replicas(config: ClusterConfig) -> int:
    """Return the number of replicas that `replica.shared_gpus` calls for: 1 for `all`, or 0."""
    return len(group_gpus(config.replica.shared_gpus, config.engine.tensor_parallel))


def find_regrouping_problem(old: ClusterConfig, new: ClusterConfig) -> str | None:
    """Return an error message if a rolling update cannot hand the shared GPUs of `old` to `new`.

    Serve stops an old replica only once all but one of the new ones run, so two of them must not
    wait for the same one.
    """
    before, after = (
        group_gpus(each.replica.shared_gpus, each.engine.tensor_parallel) for each in (old, new)
    )
    if not before or not after:
        return None
    if shares_all_gpus(old.replica) or shares_all_gpus(new.replica):
        if (before, old.engine.tensor_parallel) == (after, new.engine.tensor_parallel):
            return None
        cause = "selects its shared GPUs in another way, so two replicas could take the same one"
    elif len(before) == len(after) == 1:
        return None
    elif _may_name_a_gpu_twice({gpu for group in (*before, *after) for gpu in group}):
        cause = "names its shared GPUs in another way, so two replicas could take the same one"
    elif any(sum(not set(held).isdisjoint(each) for each in after) > 1 for held in before):
        cause = "has a replica on GPUs that the new config divides among several replicas"
    else:
        return None
    return f"the running service {cause}; first stop it with {STOP_COMMAND}"


def _may_name_a_gpu_twice(ids: Collection[str]) -> bool:
    """Return whether indices are mixed with UUIDs, or one UUID abbreviates another."""
    uuids = [each.lower() for each in ids if not each.isdigit()]
    return 0 < len(uuids) < len(ids) or any(a.startswith(b) for a, b in permutations(uuids, 2))


def find_shared_replica_problems(
    block: Mapping[str, Any], n_replicas: int | None = 1
) -> Iterator[str]:
    """Yield each conflict between the Replica's block and `n_replicas` on shared GPUs.

    With None, the cluster decides that number.
    """
    counts = [block.get("num_replicas")]
    if scaling := block.get("autoscaling_config"):
        counts += [scaling.get("min_replicas", 1), scaling.get("max_replicas", 1)]
    if n_replicas and any(count not in (None, n_replicas) for count in counts):
        number = "one replica" if n_replicas == 1 else f"{n_replicas} replicas"
        yield (
            f"replica.shared_gpus runs exactly {number}; remove the Replica's num_replicas and "
            "autoscaling_config"
        )
    if n_replicas and (block.get("max_replicas_per_node") or n_replicas) < n_replicas:
        yield "the replicas of replica.shared_gpus run on one node; remove max_replicas_per_node"
    if n_replicas != 1 and block.get("max_surge_percent"):
        yield "replica.shared_gpus has no GPU for an extra replica; remove max_surge_percent"
    if (block.get("ray_actor_options") or {}).get("num_gpus"):
        yield (
            "with replica.shared_gpus, the trainer reserves the GPUs; remove num_gpus from the "
            "Replica's ray_actor_options"
        )


def find_exposure_problem(config: ClusterConfig, host: str, n_keys: int) -> str | None:
    """Return an error message if other machines could reach the service without an API key."""
    if n_keys or host in LOOPBACK or config.http.open_to_network:
        return None
    return (
        f"http_options.host {host!r} can be reached from other machines, but no API key is "
        "configured; set REWARD_CLUSTER_KEYS or http.keys_file, bind to 127.0.0.1, or set "
        "http.open_to_network: true (--http.open-to-network)"
    )


def find_non_finite(values: Mapping[str, Any], where: str) -> Iterator[str]:
    """Yield a problem for each NaN or infinite number in `values`, the config section `where`."""
    for name, value in values.items():
        if isinstance(value, float) and not math.isfinite(value):
            yield f"{where}.{name} must be a finite number, got {value}"


def _find_budget_problems(config: ClusterConfig) -> Iterator[str]:
    queue = config.scheduler.max_queued_tokens
    longest = config.engine.max_tokens or 0
    batch = max(config.engine.token_budget, longest)
    if queue < batch:
        yield (
            f"scheduler.max_queued_tokens is {queue}, but the queue must hold a full batch and the "
            f"longest conversation ({batch} tokens); increase it, or lower engine.token_budget or "
            "engine.max_tokens"
        )
    if config.http.max_tokens_per_request < longest:
        yield (
            f"http.max_tokens_per_request is {config.http.max_tokens_per_request}, less than "
            f"engine.max_tokens ({longest}), so the longest conversations could never be sent; "
            "increase it, or lower engine.max_tokens"
        )


def _find_device_problems(config: ClusterConfig) -> Iterator[str]:
    device = config.engine.device
    if not _DEVICE.fullmatch(device):
        yield f"engine.device must be auto, cpu, cuda or cuda:N, got {device!r}"


def _find_shared_gpu_problems(config: ClusterConfig) -> Iterator[str]:
    engine = config.engine
    ids = [str(each) for each in config.replica.shared_gpus]
    if not ids:
        return
    if shares_all_gpus(config.replica):
        pass
    elif len(set(ids)) < len(ids) or not all(map(_GPU_ID.fullmatch, ids)):
        yield (
            f"replica.shared_gpus is {ids}; list each GPU once, by the index or UUID that "
            "`nvidia-smi -L` prints, or write only `all`"
        )
    elif len(ids) % engine.tensor_parallel:
        yield (
            f"replica.shared_gpus names {len(ids)} GPU(s), but each replica takes "
            f"{engine.tensor_parallel} (engine.tensor_parallel); name a multiple of that number"
        )
    elif len(ids) > engine.tensor_parallel and _may_name_a_gpu_twice(ids):
        yield (
            f"replica.shared_gpus is {ids}, so two replicas could take the same GPU; list either "
            "indices or complete UUIDs"
        )
    layout = GpuLayout.of(config.rewards)
    if len(ids) < layout.n_gpus and not shares_all_gpus(config.replica):
        yield (
            f"{layout.describe()}, but replica.shared_gpus names {len(ids)}; name more, or lower "
            "`gpus` or `processes`"
        )
    for name, is_set, remedy in (
        ("a numbered engine.device", ":" in engine.device, "set it to cuda"),
        ("engine.verify_at_start", engine.verify_at_start, "run `reward-cluster verify` instead"),
        (
            "engine.gpu_memory_utilization",
            engine.gpu_memory_utilization,
            "remove it, and set engine.max_memory_gib if you want a larger prefix cache",
        ),
        (
            "replica.backend: vllm",
            config.replica.backend == "vllm",
            "use the backend `engine`, whose memory can be limited",
        ),
    ):
        if is_set:
            yield f"replica.shared_gpus cannot be combined with {name}; {remedy}"


def _find_vllm_problems(config: ClusterConfig) -> Iterator[str]:
    if config.replica.backend != "vllm":
        return
    engine = config.engine
    default = EngineConfig()
    if engine.numerics != "fast":
        yield (
            f"engine.numerics is {engine.numerics}, but with replica.backend: vllm a reward varies "
            "slightly with its batch; set engine.numerics to fast, or replica.backend to engine"
        )
    if engine.device not in ("auto", "cpu", "cuda", "cuda:0"):
        yield "replica.backend: vllm uses the GPUs that Ray assigns; set engine.device to cuda"
    for name in (field.name for field in fields(engine) if field.name not in VLLM_SETTINGS):
        value = getattr(engine, name)
        if value != getattr(default, name) and (name, value) != ("cuda_graph_rows", 0):
            reason = _NOT_WITH_VLLM.get(name, "does not use this setting")
            yield (
                f"engine.{name} is {value}, but replica.backend: vllm {reason}; remove the "
                "setting, or set replica.backend to engine"
            )
