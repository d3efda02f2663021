"""A reward model's weights on their device. It holds no choice of how they are run."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from cluster.config import EngineConfig
from cluster.engine.batch.packing import Batch
from cluster.engine.device.selection import compute_dtype, resolve_device
from cluster.engine.kernels.attention import IMPLEMENTATION
from cluster.engine.kernels.recurrence.layers import list_recurrent_layers
from cluster.engine.kernels.transformers_attention import replace_sdpa_if_capped, set_attention
from cluster.engine.weights.fp8 import quantize, require_fp8_matmul
from cluster.engine.weights.head_layers import RewardHead
from cluster.engine.weights.loading import load_adapter_on_shared_base, load_module
from cluster.engine.weights.weight_storage import UpcastEmbedding, defer_upcast, upcast
from cluster.errors import ModelRefused


class OtherRanks(Protocol):
    """The processes that hold the other shards of a tensor-parallel model."""

    @property
    def failures(self) -> Sequence[str]:
        """Why ranks have failed or ended, first cause first."""

    def run(self, batch: Batch) -> AbstractContextManager[object]:
        """Return a context in which the other ranks compute `batch`."""

    def stop(self) -> None:
        """End their processes."""


@dataclass(frozen=True, slots=True, eq=False)
class LoadedModel:
    """A Transformers model with a reward head.

    Attributes:
        module: The Transformers model. With tensor parallelism, it is this device's shard.
        head_dtype: The dtype to which the head's input and a reward are rounded.
        n_parameters: The parameter count of the whole model.
        transformers_attention: The attention implementation that Transformers gave the module.
        recurrent_layers: Its Gated DeltaNet layers.
        shares_base: Whether it is an adapter on another model's weights, which must not move.
        n_devices: The tensor-parallel size.
    """

    module: Any
    head_dtype: torch.dtype
    n_parameters: int
    transformers_attention: str
    recurrent_layers: tuple[Any, ...] = ()
    shares_base: bool = False
    n_devices: int = 1
    other_ranks: OtherRanks | None = None

    @classmethod
    def of(cls, module: Any, head_dtype: torch.dtype | None = None) -> LoadedModel:
        """Describe `module` as it is. By default, the head rounds to the compute dtype."""
        return cls(
            module,
            head_dtype or find_compute_weight(module).dtype,
            sum(weight.numel() for weight in module.parameters()),
            _find_transformers_attention(module),
            list_recurrent_layers(module),
        )

    @property
    def custom_head(self) -> RewardHead | None:
        """The custom reward head, or None if the head is a linear layer with one output."""
        head = getattr(self.module, "score", None)
        return head if isinstance(head, RewardHead) else None

    @property
    def device(self) -> torch.device:
        return find_compute_weight(self.module).device

    @property
    def dtype(self) -> torch.dtype:
        """The dtype in which the model computes."""
        return find_compute_weight(self.module).dtype


def load_decoder(config: EngineConfig, upcast_per_layer: bool = False) -> LoadedModel:
    """Load a decoder-only reward model onto `config.device`.

    With `upcast_per_layer`, the weights stay in 16 bits to save memory. Each is converted to
    float32 just before its matmul.

    Raises:
        ModelRefused: The checkpoint is missing or is not a scalar reward model.
    """
    device = resolve_device(config.device)
    dtype: torch.dtype = getattr(torch, config.dtype)
    if config.quantization:
        require_fp8_matmul(device, compute_dtype(config, device))
        module = load_module(config, dtype, torch.device("cpu"))
        quantize(module, device, keeps_towers=config.images)
    else:
        module = load_module(config, dtype, device)
        if upcast_per_layer:
            defer_upcast(module.base_model)
    return freeze_decoder(module, config)


def load_adapter(base: LoadedModel, config: EngineConfig, base_config: EngineConfig) -> LoadedModel:
    """Load the LoRA adapter of `config` as a new model that shares the weights of `base`.

    Raises:
        ModelRefused: The adapter does not match the base.
    """
    module = load_adapter_on_shared_base(base.module, config, base_config)
    set_attention(module, base.transformers_attention)
    return replace(freeze_decoder(module, config), shares_base=True)


def freeze_decoder(module: Any, config: EngineConfig) -> LoadedModel:
    """Convert a newly loaded Transformers model to the compute dtype, and freeze it."""
    require_score_head(module)
    if compute_dtype(config, module.device) is torch.float32:
        upcast(module)
    module.eval().requires_grad_(False)
    has_float32_head = isinstance(module.score, RewardHead) and module.score.head.dtype == "float32"
    is_float32 = has_float32_head or config.head_dtype == "float32"
    return LoadedModel.of(module, torch.float32 if is_float32 else getattr(torch, config.dtype))


def load_encoder(config: EngineConfig) -> LoadedModel:
    """Load a bidirectional encoder, such as BERT, with its classification head."""
    device = resolve_device(config.device)
    module = load_module(config, getattr(torch, config.dtype), device)
    if compute_dtype(config, device) is torch.float32:
        module.float()
    return LoadedModel.of(module.eval().requires_grad_(False))


def require_score_head(module: Any) -> None:
    """Raise ModelRefused unless `module` has the head of a decoder-only reward model."""
    if not isinstance(getattr(module, "score", None), nn.Linear | RewardHead):
        raise ModelRefused(
            f"{type(module).__name__} has no linear head named `score`; use a decoder-only "
            "*ForSequenceClassification model"
        )


def find_compute_weight(module: Any) -> Tensor:
    """Return a weight that has the device and the compute dtype of `module`."""
    if isinstance(getattr(module, "score", None), nn.Linear):
        head: Tensor = module.score.weight
        return head
    owner = module.base_model
    if isinstance(owner.get_input_embeddings(), UpcastEmbedding):
        owner = module.score
    first: Tensor = next(owner.parameters())
    return first


def _find_transformers_attention(module: Any) -> str:
    """Return the name of the Transformers attention implementation for `module`.

    That is the one that it uses, unless it drops the model's soft-capping. If packed attention has
    replaced it, it is taken to be `sdpa` where supported and `eager` otherwise.
    """
    chosen: str = module.config._attn_implementation
    if chosen == IMPLEMENTATION:
        chosen = "sdpa" if getattr(module, "_supports_sdpa", False) else "eager"
    return replace_sdpa_if_capped(module.config, chosen)
