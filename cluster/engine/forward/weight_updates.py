"""Weight updates in place: which tensors a loaded model accepts, and where each is written."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from cluster.engine.forward.lm_head import get_embedding, get_token_rows, update_token_rows
from cluster.engine.weights.fp8 import find_fp8_layers
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.types import Packed


def list_shapes(model: LoadedModel, is_headless: bool) -> Mapping[str, tuple[int, ...]]:
    """Return the shape of each tensor that can be updated, by its `state_dict` name."""
    if model.n_devices > 1:
        return {}
    has_linear_head = model.custom_head is None and not is_headless
    tensors = model.module.state_dict()
    for name in find_fp8_layers(model.module):
        tensors[name] = tensors.pop(f"{name.removesuffix('weight')}values")
    return {
        name: tuple(tensor.shape)
        for name, tensor in tensors.items()
        if has_linear_head or not name.startswith("score.")
    }


def list_lm_head_shapes(models: Sequence[LoadedModel]) -> Mapping[str, tuple[int, ...]]:
    """Return the shapes of the LM head's tensors, if the head of any model reads token logits."""
    found = map(get_token_rows, models)
    return {name: shape for rows in found if rows for name, shape in rows.shapes.items()}


def unpack_tensor(packed: Packed) -> Tensor:
    """Return a tensor that shares the memory of `packed`."""
    dtype, shape, raw = packed
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that the array is read-only.
        return torch.from_numpy(raw).view(getattr(torch, dtype)).reshape(shape)


class WeightWriter:
    """Writes the tensors of one update. `models` are the base model, followed by its adapters."""

    def __init__(self, models: Sequence[LoadedModel], dtype: torch.dtype) -> None:
        base = models[0]
        self._models = models
        self._dtype = dtype
        self._weights = base.module.state_dict()
        self._fp8_layers = find_fp8_layers(base.module)
        self._lm_head_shapes = list_lm_head_shapes(models)
        for rows in filter(None, map(get_token_rows, models)):
            if rows.is_tied:
                names = (name for name in rows.shapes if name.endswith(".weight"))
                self._weights |= dict.fromkeys(names, get_embedding(base))

    def is_untied_lm_head(self, name: str) -> bool:
        """Return whether `name` belongs to an LM head of which the models keep only a few rows."""
        is_loaded = name in self._fp8_layers or name in self._weights
        return not is_loaded and name in self._lm_head_shapes

    def write(self, name: str, tensor: Tensor) -> None:
        """Overwrite the weight `name`, and the rows that reward heads have taken from it."""
        if name in self._fp8_layers:
            self._fp8_layers[name].load(tensor.to(self._dtype))
        elif not self.is_untied_lm_head(name):
            weight = self._weights[name]
            weight.copy_(tensor if weight.dtype is self._dtype else tensor.to(self._dtype))
        for model in self._models:
            update_token_rows(model, name, tensor)
