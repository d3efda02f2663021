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
from cluster.engine.forward.model import PackedRewardModel
from cluster.engine.kernels.attention import tiled
from cluster.engine.weights.merged_linear import NativeLinear
from cluster.types import SCORING_VERSION, ModelInfo


def _describe_hardware(model: PackedRewardModel) -> str:
    """Describe the device, kernels and threads, which together determine a reward's rounding."""
    if model.device.type == "cuda":
        parts = [torch.cuda.get_device_name(model.device)]
        parts[0] = parts[0] if model.n_devices == 1 else f"{model.n_devices} x {parts[0]}"
        is_tree = model.attention == "tree" and model.numerics != "reference"
        parts += ["tree attention"] if is_tree else []
    else:
        parts = [f"{model.device.type} {torch.backends.cpu.get_cpu_capability()}"]
        if model.numerics != "reference" and tiled.is_available(model.dtype):
            uses_amx = model.dtype is torch.bfloat16 and tiled.has_amx()
            parts.append("tiled attention with AMX" if uses_amx else "tiled attention")
        parts += [f"{model.n_devices} processes"] if model.n_devices > 1 else []
        parts.append(f"{torch.get_num_threads()} threads")
    parts += [f"{model.fused_layers.kernels} layers"] if model.fused_layers else []
    parts += [str(model.module_kernels)] if model.module_kernels else []
    if model.fused_layers and isinstance(model.fused_layers.list_matmuls()[0], NativeLinear):
        parts.append("native matmul")
    return ", ".join(parts)


def describe_model(
    model: PackedRewardModel, encoder: ChatEncoder, config: EngineConfig
) -> ModelInfo:
    """Describe the weights, hardware and limits of `model`.

    The fields `adapters` and `execution_plan` (the kernels in use) are left empty.
    """
    revision = compute_score_revision(config)
    return ModelInfo(
        model=config.model,
        revision=revision,
        architecture=type(model.module).__name__,
        dtype=config.dtype,
        compute_dtype=str(compute_dtype(config, model.device)).removeprefix("torch."),
        device=str(model.device),
        hardware=_describe_hardware(model),
        numerics=config.numerics,
        vocab_size=encoder.vocab_size,
        max_tokens=encoder.max_tokens,
        n_parameters=model.n_parameters,
        encoder=encoder.fingerprint,
        forward=model.forward_path,
        not_packed=model.not_packed,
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
