"""A decoder's own forward pass, on one chat at a time, as in Transformers' pipeline.

It runs with `numerics: reference`, and for a model that fails the packing self-check.

Shape legend: T tokens of one chat, N chats, R and G tokens that a custom head and its gate read,
D hidden size, K outputs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor, nn

from cluster.checkpoint.formats import get_text_model
from cluster.checkpoint.heads.heads import HeadPositions
from cluster.engine.batch.packing import Batch
from cluster.engine.forward.head import apply_head, apply_layers
from cluster.engine.forward.interface import Forward
from cluster.engine.forward.prefix_cache import CachedForward
from cluster.engine.forward.rope_scaling import reset_dynamic_scaling
from cluster.engine.kernels.attention.chains import unpack_sequences
from cluster.engine.kernels.transformers_attention import set_attention
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.progress import heartbeat
from cluster.types import ForwardPath, TokenIds


@dataclass(eq=False)
class TransformersForward(Forward):
    """Runs each chat of a batch alone. Its results are differentiable.

    Attributes:
        attention: The name of an attention implementation of Transformers.
        not_packed: Why the model is not packed, or "" if the settings ask for this pass.
        trailing_pad_ids: The ids that the chat template puts after the token that the head reads,
            if a turn ends in the pad token. They are appended to each chat, as in the pipeline,
            because the sequence length affects rounding.
    """

    model: LoadedModel
    attention: str
    not_packed: str = ""
    trailing_pad_ids: TokenIds = field(default_factory=lambda: np.zeros(0, np.int32))

    @property
    def path(self) -> ForwardPath:
        return "own"

    def describe(self) -> str:
        return f"Transformers layers, {self.attention} attention, no prefix sharing"

    def compute_rewards(self, batch: Batch, cache: CachedForward | None = None) -> Tensor:
        position = -1 - len(self.trailing_pad_ids)
        rewards_N = [self._apply_head(each)[position] for each in self.compute_states(batch)]
        return torch.stack(rewards_N).float()

    def compute_head_outputs(
        self, batch: Batch, places_N: Sequence[HeadPositions], cache: CachedForward | None = None
    ) -> tuple[Tensor, Tensor]:
        head = self.model.custom_head
        assert head is not None
        outputs_RK = []
        gates_GK = []
        for hidden_TD, at in zip(self.compute_states(batch), places_N, strict=True):
            outputs_RK.append(head(hidden_TD)[at.outputs])
            gates_GK.append(apply_layers(head.gate, hidden_TD[at.gates]))
        return torch.cat(outputs_RK), torch.cat(gates_GK)

    def compute_states(self, batch: Batch) -> Iterator[Tensor]:
        """Yield each chat's hidden states [T, D]."""
        module = self.model.module
        body = module.base_model
        set_attention(module, self.attention)
        for index, ids in enumerate(unpack_sequences(batch)):
            padded = np.concatenate([ids, self.trailing_pad_ids])
            ids_1T = torch.from_numpy(padded).to(self.model.device)[None].long()
            reset_dynamic_scaling(module)
            with _beat_after_each_layer(module):
                if batch.images is None:
                    hidden = body(input_ids=ids_1T, use_cache=False)
                else:
                    hidden = batch.images.run(body, index, ids_1T)
            yield hidden.last_hidden_state[0]

    def _apply_head(self, hidden_TD: Tensor) -> Tensor:
        """Apply the head to every position as Transformers does, since shapes affect rounding."""
        if self.model.head_dtype is not self.model.dtype:
            return apply_head(self.model, hidden_TD)
        logits: Tensor = self.model.module.score(hidden_TD)
        return logits[:, 0]


@contextmanager
def _beat_after_each_layer(module: nn.Module) -> Iterator[None]:
    parts = get_text_model(module).modules()
    layers = next((part for part in parts if isinstance(part, nn.ModuleList)), ())
    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(lambda *_: heartbeat.beat()))
        yield
