"""Builds the description of a loaded model (`ModelInfo`) that `/v1/model` returns."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import torch

from cluster.checkpoint.revisions import describe_head_settings
from cluster.config import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.score_revisions import compute_score_revision
from cluster.engine.device.selection import compute_dtype, list_device_fallbacks
from cluster.engine.forward.interface import Forward
from cluster.engine.forward.llama_layers import LlamaLayers
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.transformers_forward import TransformersForward
from cluster.engine.kernels.attention import tiled
from cluster.engine.weights.merged_linear import NativeLinear
from cluster.types import SCORING_VERSION, ModelInfo


def _describe_hardware(forward: Forward) -> str:
    """Describe what determines a reward's rounding: device, kernels, threads and torch build."""
    model = forward.model
    plan = forward.plan if isinstance(forward, PackedForward) else None
    if model.device.type == "cuda":
        parts = [torch.cuda.get_device_name(model.device)]
        parts[0] = parts[0] if model.n_devices == 1 else f"{model.n_devices} x {parts[0]}"
        parts += ["tree attention"] if plan and plan.attention == "tree" else []
    else:
        parts = [f"{model.device.type} {torch.backends.cpu.get_cpu_capability()}"]
        if plan and tiled.is_available(model.dtype):
            uses_amx = model.dtype is torch.bfloat16 and tiled.has_amx()
            parts.append("tiled attention with AMX" if uses_amx else "tiled attention")
        parts += [f"{model.n_devices} processes"] if model.n_devices > 1 else []
        parts.append(f"{torch.get_num_threads()} threads")
    if isinstance(forward, PackedForward):
        parts += _describe_layers(forward)
    return ", ".join([*parts, f"torch {torch.__version__}"])


def _describe_layers(forward: PackedForward) -> list[str]:
    plan = forward.plan
    if not isinstance(forward.layers, LlamaLayers):
        return [str(plan.module_kernels)] if plan.module_kernels else []
    is_native = isinstance(forward.layers.list_matmuls()[0], NativeLinear)
    return [f"{plan.fused_kernels} layers", *(["native matmul"] if is_native else [])]


def describe_model(forward: Forward, encoder: ChatEncoder, config: EngineConfig) -> ModelInfo:
    """Describe a model's weights, hardware and limits, without its adapters."""
    model = forward.model
    revision = compute_score_revision(config)
    return ModelInfo(
        model=config.model,
        revision=revision,
        architecture=type(model.module).__name__,
        dtype=config.dtype,
        compute_dtype=str(compute_dtype(config, model.device)).removeprefix("torch."),
        device=str(model.device),
        hardware=_describe_hardware(forward),
        numerics=config.numerics,
        vocab_size=encoder.vocab_size,
        max_tokens=encoder.max_tokens,
        n_parameters=model.n_parameters,
        encoder=encoder.fingerprint,
        forward=forward.path,
        not_packed=forward.not_packed if isinstance(forward, TransformersForward) else "",
        execution_plan=forward.describe(),
        scoring_version=SCORING_VERSION,
        fallbacks=list_device_fallbacks(config.device),
        head_settings=describe_head_settings(config),
        answer_only=config.answer_only,
        images=config.images,
    )


def describe_adapters(base: ModelInfo, adapters: Mapping[str, ModelInfo]) -> ModelInfo:
    """Add the revisions, heads, execution plans and fallbacks of `adapters` to `base`."""
    if base.headless:  # A base model without a head never runs by itself.
        first, *others = adapters.values()
        common = [text for text in first.fallbacks if all(text in o.fallbacks for o in others)]
        base = replace(
            base,
            forward=first.forward,
            execution_plan=first.execution_plan,
            fallbacks=tuple(common),
        )
    own = [
        f"Adapter {name!r}: {text}"
        for name, adapter in adapters.items()
        for text in adapter.fallbacks
        if text not in base.fallbacks
    ]
    return replace(
        base,
        adapters={name: adapter.revision for name, adapter in adapters.items()},
        adapter_plans={name: adapter.execution_plan for name, adapter in adapters.items()},
        adapter_heads={name: adapter.head_settings for name, adapter in adapters.items()},
        fallbacks=(*base.fallbacks, *own),
    )
