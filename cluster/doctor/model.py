"""Checks of a checkpoint that load no weights: files, config, tokenizer, memory and adapters."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, partial

from cluster.checkpoint import (
    build_adapter_configs,
    find_base_model,
    has_own_head,
    is_encoder,
    is_headless,
    list_weight_files,
    load_config,
    locate,
    read_tensor_shapes,
    reject_unreachable,
    resolve_custom_head,
)
from cluster.checkpoint.formats import VLLM_BATCHES, needs_vllm_to_batch
from cluster.config import EngineConfig, find_conflicts
from cluster.data.files.hub_status import hub_problem
from cluster.doctor.check import Check, run_check
from cluster.encoding.adapter_encoding import require_same_encoding
from cluster.encoding.ambiguities import require_trained_input
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.preview import preview_input
from cluster.encoding.score_revisions import compute_score_revision
from cluster.engine.device.memory_limit import describe_footprint
from cluster.engine.device.selection import resolve_device
from cluster.engine.startup.footprint import estimate_footprint_gib, require_weights_fit
from cluster.engine.weights.load_checks import require_compatible_adapter, require_loadable
from cluster.engine.weights.loading import check_tensors
from cluster.engine.weights.memory import plan_memory
from cluster.errors import ConfigError, RewardError
from cluster.progress import format_bytes
from cluster.types import Message

TEST_CHAT = [Message(role="user", content="Hi"), Message(role="assistant", content="Hello!")]


def model_checks(config: EngineConfig) -> Iterator[Check]:
    """Check that a checkpoint exists, can tokenize a chat and fits in memory.

    These are the engine's load-time checks, except those that need the weights in memory, which
    `reward-cluster verify` runs. A problem skips the checks that depend on it.
    """
    check = run_check("files", lambda: _describe_files(config))
    yield check
    if check.state == "problem":
        return
    check = run_check("config", lambda: _describe_architecture(config))
    yield check
    if check.state == "problem":
        return
    if needs_vllm_to_batch(load_config(config)) and resolve_custom_head(config) is None:
        found = f"the engine scores this hybrid model one chat at a time; {VLLM_BATCHES}"
        yield Check("batching", "note", found)
    load_encoder = cache(partial(ChatEncoder.load, config))
    check = run_check("tokenizer and template", lambda: _describe_encoding(load_encoder(), config))
    yield check
    if check.state == "ok" and not is_headless(config):
        yield from _check_input(load_encoder(), config)
    if not list_weight_files(config):
        yield Check(
            "weights", "note", "not on this machine; they will be downloaded at the first load"
        )
        if read_tensor_shapes(config):
            yield _check_memory(config)
        return
    check = run_check("weights", lambda: _describe_weights(config))
    yield check
    if check.state == "problem":
        return
    yield _check_memory(config)
    for name, adapter in build_adapter_configs(config).items():
        check = run_check(f"adapter {name}", partial(_describe_adapter, adapter, config))
        yield check
        if check.state == "ok":
            yield from _check_input(load_encoder(), config, adapter, f"{name}: ")


def _check_input(
    encoder: ChatEncoder,
    config: EngineConfig,
    adapter: EngineConfig | None = None,
    prefix: str = "",
) -> Iterator[Check]:
    for title, text in preview_input(encoder, config, adapter).items():
        yield Check(prefix + title, "ok", text)


def _describe_adapter(adapter: EngineConfig, config: EngineConfig) -> str:
    require_compatible_adapter(adapter, config)
    encoder = ChatEncoder.load(config)
    require_trained_input(encoder, config, adapter)
    require_same_encoding(encoder, adapter, config)
    head = "a head of its own" if has_own_head(adapter) else "the base model's head"
    return f"compatible with the base model, and uses {head}"


def _describe_files(config: EngineConfig) -> str:
    reject_unreachable(config)
    model = locate(config.model)
    problem = hub_problem(model, config.revision)
    if problem:
        return f"using this machine's Hub cache; {problem}"
    return model if model != config.model else f"{model}, revision {compute_score_revision(config)}"


def _describe_architecture(config: EngineConfig) -> str:
    if problems := list(find_conflicts(config)):
        raise ConfigError("; ".join(problems))
    model_config = load_config(config)
    require_loadable(config)
    base = find_base_model(config)
    role = f"an adapter of {base.model}, " if base else ""
    head = resolve_custom_head(config)
    head_text = "one scalar head" if head is None else head.description
    head_text = "an encoder with a classification head" if is_encoder(config) else head_text
    head_text = "no reward head of its own" if is_headless(config) else head_text
    return (
        f"{role}{', '.join(model_config.architectures or [model_config.model_type])}, {head_text}"
    )


def _describe_encoding(encoder: ChatEncoder, config: EngineConfig) -> str:
    require_trained_input(encoder, config)
    encoding = encoder.encode(TEST_CHAT)
    return (
        f"a two-word test chat has {encoding.n_tokens} tokens, including {encoding.n_bos} BOS; "
        f"the limit is {encoder.max_tokens} tokens per chat"
    )


def _describe_weights(config: EngineConfig) -> str:
    check_tensors(config)
    n_bytes = sum(path.stat().st_size for path in list_weight_files(config))
    return f"{len(read_tensor_shapes(config))} tensors, {format_bytes(n_bytes)} on disk"


def describe_shared_footprint(config: EngineConfig) -> str:
    """Describe the memory that a replica would hold on each of a trainer's GPUs."""
    if not read_tensor_shapes(config):
        return "unknown until the weights are downloaded"
    gib = config.max_memory_gib or estimate_footprint_gib(config)
    device = resolve_device("auto")
    if device.type != "cuda":
        return f"{gib:g} GiB"
    require_weights_fit(config)
    return describe_footprint(gib, device)


def _check_memory(config: EngineConfig) -> Check:
    try:
        plan = plan_memory(config)
    except RewardError as error:
        return Check("memory for it", "problem", str(error))
    if plan.needed_bytes > 0.8 * plan.free_bytes:
        return Check("memory for it", "note", f"{plan}: little memory is left for activations")
    return Check("memory for it", "ok", str(plan))
