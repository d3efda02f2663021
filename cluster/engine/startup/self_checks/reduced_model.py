"""Cheaper stand-ins for a model in the self-checks: its first layers, and a float32 copy.

A small model keeps all its layers. The float32 copy's sliding windows are shortened and its soft
caps lowered, so that even short test conversations reach them.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from cluster.checkpoint.formats import TOWERS, get_text_model
from cluster.engine.forward.llama_layers import list_kernel_choices
from cluster.engine.forward.packed import PackedForward
from cluster.engine.kernels.attention import GPU_KERNELS
from cluster.engine.weights.layer_list import count_layers, locate_layers
from cluster.engine.weights.merged_linear import PiecewiseUpcastLinear
from cluster.engine.weights.weight_storage import find_deferred_weights, upcast

MAX_UNREDUCED_PARAMETERS = 50_000_000
"""For a model with more parameters than this, the self-checks run only its first layers."""
WINDOW = 16
"""The sliding-window size, in tokens, of the model copy that the self-checks run. It is small so
that even short test conversations are longer than the window."""
TRIAL_SOFTCAP = 2.0
"""The cap on attention scores in the self-checks. It is low enough to change random scores."""
_LIMITS = {
    "sliding_window": WINDOW,
    "attention_chunk_size": WINDOW,
    "window_size": WINDOW,
    "attn_logit_softcapping": TRIAL_SOFTCAP,
}


class SkippedLayer(nn.Module):
    """Takes the place of a decoder layer, and returns its input."""

    def forward(self, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        return hidden_states


def copy_to_float32(module: Any) -> Any:
    """Return a float32 copy of `module` on the same device, for the self-checks.

    The copy of a large model has only its first layers. It shares float32 embedding tables with
    `module`, and the weights that are converted to float32 on each use. On a GPU, those are the
    token embeddings, and the matrices of a model that the fused layers support.
    """
    n_first = count_trial_layers(module)
    with limit_layers(module), remove_towers(module):
        tables, matrices = _list_shared_layers(module)
        memo: dict[int, Any] = {id(layer.weight): _share(layer.weight.data) for layer in matrices}
        memo |= {id(layer.weight): _share(layer.weight.data[:1].float()) for layer in tables}
        memo = _convert_parameters(module, memo)
        float32_copy = copy.deepcopy(module, memo)
    for layer in matrices:
        memo[id(layer)].__class__ = PiecewiseUpcastLinear
    for layer in tables:
        memo[id(layer)].padding_idx = None
        memo[id(layer)].register_forward_pre_hook(partial(_load_rows, layer.weight.data))
    upcast(float32_copy)
    float32_copy.eval().requires_grad_(False)
    text = float32_copy.config.get_text_config()
    if n_first < count_layers(module) and not _needs_all_positions(module):
        text.num_hidden_layers = n_first
    for part in (text, *float32_copy.modules()):
        for name, limit in _LIMITS.items():
            value = getattr(part, name, None)
            if isinstance(value, int | float) and value > limit:
                setattr(part, name, limit)
    return float32_copy


def _list_shared_layers(module: Any) -> tuple[list[Any], list[Any]]:
    """Return the embeddings and the linear layers whose 16-bit weights a copy on a GPU shares.

    Other architectures may read a linear layer's weight without calling it, so theirs are copied.
    """

    def select(root: nn.Module, kind: type[nn.Embedding | nn.Linear]) -> list[Any]:
        # PEFT would round its inputs to the dtype of a shared LoRA matrix.
        parts = (part for path, part in root.named_modules() if ".lora_" not in path)
        found = (part for part in parts if isinstance(part, kind))
        return [part for part in found if part.weight.is_cuda and part.weight.itemsize == 2]

    body = module.base_model
    # Gemma 4's table of per-layer inputs can be larger than all its layers.
    per_layer = getattr(get_text_model(module), "embed_tokens_per_layer", None)
    tables = [per_layer] if per_layer is not None and per_layer.weight.itemsize == 2 else []
    if not next(body.parameters()).is_cuda:
        return tables, []
    matrices = select(body, nn.Linear) if list_kernel_choices(module) else []
    return tables + select(body.get_input_embeddings(), nn.Embedding), matrices


@contextmanager
def remove_towers(module: Any) -> Iterator[None]:
    """Temporarily remove the encoders of images and audio, which chats of text never run."""
    body = module.base_model
    towers = {name: part for name, part in body.named_children() if name in TOWERS}
    try:
        for name in towers:
            setattr(body, name, None)
        yield
    finally:
        for name, tower in towers.items():
            setattr(body, name, tower)


def _load_rows(table: Tensor, layer: nn.Embedding, args: tuple[Tensor]) -> tuple[Tensor]:
    """Give `layer` only the rows of `table` that this call reads, and return their new indices."""
    (ids,) = args
    layer.weight = _share(table.index_select(0, ids.flatten()).to(layer.weight.dtype))
    return (torch.arange(ids.numel(), device=ids.device).view(ids.shape),)


def _share(data: Tensor) -> nn.Parameter:
    """Return a new Parameter, so that freezing or merging the copy does not affect the model."""
    return nn.Parameter(data, requires_grad=False)


def _convert_parameters(module: nn.Module, known: dict[int, Any]) -> dict[int, Any]:
    """Return a `deepcopy` memo with `known`, and the other parameters that need no plain copy."""
    memo: dict[int, Any] = find_deferred_weights(module) | known
    tables = {id(part.weight) for part in module.modules() if isinstance(part, nn.Embedding)}
    for weight in module.parameters():
        is_shared = weight.dtype is torch.float32 and id(weight) in tables
        is_half = weight.dtype in (torch.bfloat16, torch.float16)
        if (is_shared or is_half) and id(weight) not in memo:
            memo[id(weight)] = _share(weight.data.float())
    return memo


def is_half_only(forward: PackedForward) -> bool:
    """Return whether the attention backend may support only 16-bit floats.

    A float32 copy of the model must then use the `eager` backend.
    """
    return forward.model.device.type == "cuda" or forward.plan.attention in GPU_KERNELS


def count_running_layers(module: Any) -> int:
    """Return the number of layers in the model's config, less those that are skipped."""
    return count_layers(module) - sum(isinstance(part, SkippedLayer) for part in module.modules())


@contextmanager
def limit_layers(module: Any, n_first: int | None = None) -> Iterator[None]:
    """Temporarily remove all but the first `n_first` layers of `module`, as a context manager.

    By default, it keeps as many layers as the self-checks need; see `count_trial_layers`. If
    layers must keep their positions, it skips all but the first of each kind instead.
    """
    location = locate_layers(module)
    is_skipping = n_first is None and _needs_all_positions(module) and _is_large(module)
    n_first = count_trial_layers(module) if n_first is None else n_first
    if location is None or (n_first == count_layers(module) and not is_skipping):
        yield
        return
    layers = getattr(*location)
    if is_skipping:
        firsts = _find_first_of_each_kind(module, layers)
        kept = (layer if i in firsts else SkippedLayer() for i, layer in enumerate(layers))
        setattr(*location, nn.ModuleList(kept))
    else:
        setattr(*location, layers[:n_first])
    try:
        yield
    finally:
        setattr(*location, layers)


def count_trial_layers(module: Any) -> int:
    """Return how many leading layers the self-checks run.

    A small model runs all. A large one runs at least two, and enough to include each layer type.
    """
    n = count_layers(module)
    location = locate_layers(module)
    if location is None or not _is_large(module):
        return n
    last = max(_find_first_of_each_kind(module, getattr(*location)))
    return min(n, max(2, last + 1))


def _is_large(module: Any) -> bool:
    n_parameters: int = sum(p.numel() for p in module.parameters())
    return n_parameters > MAX_UNREDUCED_PARAMETERS


def _needs_all_positions(module: Any) -> bool:
    """Return whether layers have sizes or inputs of their own, or reuse earlier layers' keys."""
    text = module.config.get_text_config()
    names = "is_heterogeneous", "hidden_size_per_layer_input", "num_kv_shared_layers"
    return any(getattr(text, name, None) for name in names)


def _find_first_of_each_kind(module: Any, layers: nn.ModuleList) -> set[int]:
    types = getattr(module.config.get_text_config(), "layer_types", None) or [""] * len(layers)
    kinds = [(types[i], *map(_describe_part, layer.modules())) for i, layer in enumerate(layers)]
    return {kinds.index(kind) for kind in kinds}


def _describe_part(part: nn.Module) -> tuple[str, bool]:
    """Return the class of `part`, and whether it stores its keys for later layers."""
    return type(part).__name__, getattr(part, "store_full_length_kv", False)
