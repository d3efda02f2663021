"""The reward model under training: a differentiable forward pass on packed batches.

Shape legend: T computed tokens, N sequences, D hidden size.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from cluster.engine.batch.packing import Batch
from cluster.engine.device.transfers import upload_together
from cluster.engine.forward.head import apply_head
from cluster.engine.forward.plan import Plan
from cluster.engine.forward.transformers_forward import TransformersForward
from cluster.engine.forward.transformers_layers import TransformersLayers
from cluster.engine.kernels.attention import load_backend, load_training_backend
from cluster.engine.weights.loaded_model import LoadedModel, require_score_head
from cluster.types import Numerics


class TrainableModel(nn.Module):
    """Wraps a Transformers model for Accelerate. Calling it returns each sequence's reward [N].

    Args:
        attention: `varlen` forces that backend. Otherwise it depends on the device and the dtype.

    Attributes:
        own_attention: If it is set, the model is not packed: its own forward pass runs on one
            sequence at a time, with this attention implementation of Transformers.
    """

    def __init__(self, module: Any, numerics: Numerics = "fast", attention: str = "auto") -> None:
        super().__init__()
        require_score_head(module)
        self.module = module
        self.loaded = LoadedModel.of(module)
        self.own_attention = self.loaded.transformers_attention if numerics == "reference" else None
        self._is_invariant = numerics == "invariant"
        self._attention = attention

    def forward(self, batch: Batch) -> Tensor:
        model = self.loaded
        if self.own_attention:
            return TransformersForward(model, self.own_attention).compute_rewards(batch)
        device = model.device
        arrays = batch.input_ids_T, batch.position_ids_T, batch.last_token_N
        ids_T, positions_T, rows_N = upload_together([x.astype(np.int64) for x in arrays], device)
        load = load_training_backend if torch.is_grad_enabled() else load_backend
        attend = load(self._attention, device, _find_states_dtype(model))(batch, device)
        layers = TransformersLayers(model, Plan())
        pooled_ND = layers.compute_pooled(ids_T, positions_T, attend, rows_N)
        return apply_head(model, pooled_ND, self._is_invariant)


def _find_states_dtype(model: LoadedModel) -> torch.dtype:
    """Return the dtype of queries, keys and values, which autocast may override."""
    kind = model.device.type
    if torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind):
        return torch.get_autocast_dtype(kind)
    return model.dtype
