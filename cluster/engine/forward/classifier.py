"""Encoder models (BERT, DeBERTa and others): Transformers' forward pass on padded batches.

Sequences of similar length share a forward pass. For batch-invariant rewards (`numerics:
invariant`), the shape of that pass depends only on a sequence's own length, so the same kernels run
whatever else is in the batch. The families that `packed_encoder.py` knows run without padding
instead.

Shape legend: B sequences of one forward pass, L padded length, K labels.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack

import numpy as np
import torch
from torch import Tensor, nn

from cluster.checkpoint.labels import list_label_names, select_label
from cluster.checkpoint.model_files import read_config_json
from cluster.config import EngineConfig
from cluster.encoding.encoder import PairEncoder
from cluster.engine.batch.budget import FORWARDS_PER_STEP
from cluster.engine.batch.packing import Batch
from cluster.engine.forward.interface import Forward
from cluster.engine.forward.packed_encoder import PackedEncoder
from cluster.engine.forward.prefix_cache import CachedForward
from cluster.engine.invariance import list_linear_layers
from cluster.engine.kernels.attention.chains import unpack_sequences
from cluster.engine.weights.layer_list import locate_layers
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.progress import heartbeat
from cluster.types import ForwardPath, TokenIds

CPU_PADDING, GPU_PADDING = (4, 128), (32, 4096)
"""Batch shapes on a CPU and on a GPU, each as (m, n): sequences are padded to a multiple of m
tokens, and a forward pass holds up to n tokens. A longer sequence runs alone."""
FAST_BATCH_FACTOR = 8
"""The factor by which `numerics: fast` raises the token limit of a forward pass. The default,
batch-invariant mode fills every batch to a fixed size with dummy sequences, so large batches would
waste work there."""


class RowwiseLinear(nn.Linear):
    """A linear layer that multiplies one input row at a time, which makes it batch-invariant.

    Matmul kernels for small inputs round a row differently depending on its position in the batch.
    """

    def forward(self, input: Tensor) -> Tensor:
        forward = super().forward
        return torch.cat([forward(row.clone()) for row in torch.split(input, 1)])


class EncoderForward(Forward):
    """Runs a bidirectional encoder, such as BERT, with its classification head.

    Every token attends to the response, so prefix sharing and the prefix cache do not apply.

    Attributes:
        packed: The pass without padding, if start-up has selected it.
    """

    def __init__(self, model: LoadedModel, config: EngineConfig, encoder: PairEncoder) -> None:
        device = model.device
        self.model = model
        self._config = config
        self._encoder = encoder
        self._label_index = select_label(config, list_label_names(read_config_json(config)))
        self._length_step, tokens = CPU_PADDING if device.type == "cpu" else GPU_PADDING
        tokens *= FAST_BATCH_FACTOR if config.numerics == "fast" else 1
        self._tokens_per_forward = min(tokens, config.token_budget)
        self._invariance_by_length: dict[int, bool] = {}
        self.packed: PackedEncoder | None = None
        # Custom code may pool or mask differently from the architecture that it names.
        has_custom_code = bool(getattr(model.module.config, "auto_map", None))
        self._is_unbatched = config.numerics == "reference" or has_custom_code

    def adapt_model_to_padding(self) -> None:
        """Change the model's last layer and head for padded batches. It cannot be packed after."""
        self._prune_last_layer()
        if self._config.numerics == "invariant":
            self._make_head_rowwise()

    def _prune_last_layer(self) -> None:
        """Save work by running the last layer's final three matmuls on the first token only.

        The classification head uses only that token's hidden state, so the others are not needed.
        """
        config = self.model.module.config
        layers = locate_layers(self.model.module)
        reads_first_token = getattr(config, "classifier_pooling", "cls") == "cls"
        if layers is None or config.model_type == "albert" or not reads_first_token:
            return  # ALBERT runs the same layer at every depth.
        for layer in list_linear_layers(getattr(*layers)[-1])[-3:]:
            layer.register_forward_pre_hook(lambda _, inputs: inputs[0][:, :1].contiguous())

    def _make_head_rowwise(self) -> None:
        """Replace the linear layers of the pooler and the classifier with `RowwiseLinear`."""
        for path, layer in self.model.module.named_modules():
            in_head = "pooler" in path or not path.startswith(
                f"{self.model.module.base_model_prefix}."
            )
            if in_head and type(layer) is nn.Linear:
                layer.__class__ = RowwiseLinear

    @property
    def path(self) -> ForwardPath:
        if self._is_unbatched:
            return "own"
        return "padded" if self.packed is None else "packed"

    def describe(self) -> str:
        return ""

    def count_batch_tokens(self, config: EngineConfig) -> int:
        return FORWARDS_PER_STEP * config.token_budget  # It groups the sequences by length itself.

    def compute_rewards(self, batch: Batch, cache: CachedForward | None = None) -> Tensor:
        return torch.stack(list(map(self._select_reward, self.compute_logits(batch))))

    @torch.inference_mode()
    def compute_logits(self, batch: Batch) -> list[Tensor]:
        inputs = list(unpack_sequences(batch))
        if self.packed is not None:
            return [*self.packed.compute_logits(inputs).float().cpu()]
        by_shape: dict[tuple[int, int], list[int]] = {}
        for index, ids in enumerate(inputs):
            by_shape.setdefault(self._choose_batch_shape(len(ids)), []).append(index)
        by_index: dict[int, Tensor] = {}
        for (size, length), indices in by_shape.items():
            for start in range(0, len(indices), size):
                group = indices[start : start + size]
                rows = [inputs[index] for index in group]
                if self._config.numerics == "invariant":
                    rows += rows[:1] * (size - len(rows))
                logits_BK = self.compute_padded_logits(rows, length).float().cpu()
                by_index.update(zip(group, logits_BK, strict=False))
        return [by_index[index] for index in range(len(inputs))]

    def _choose_batch_shape(self, n_tokens: int) -> tuple[int, int]:
        """Return the batch size and the padded length for a sequence of `n_tokens`."""
        # Pad every sequence, because Transformers uses another kernel for an unpadded batch.
        length = (n_tokens // self._length_step + 1) * self._length_step
        size = self._tokens_per_forward // length
        if self._is_unbatched or size < 2 or length > self._encoder.max_tokens:
            return 1, n_tokens
        if self._config.numerics == "invariant":
            if length not in self._invariance_by_length:
                self._invariance_by_length[length] = self._is_shape_invariant(size, length)
            if not self._invariance_by_length[length]:
                return 1, n_tokens
        return size, length

    def _is_shape_invariant(self, size: int, length: int) -> bool:
        """Return whether identical sequences get identical activations in a batch of this shape."""
        agreements: list[bool] = []

        def compare(_: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
            batched = (rows for rows in (inputs[0], output) if len(rows) == size)
            agreements.extend(torch.equal(rows, rows[:1].expand_as(rows)) for rows in batched)

        ids = np.random.default_rng(0).integers(0, self._encoder.vocab_size, length - 1, np.int32)
        with ExitStack() as hooks:
            for layer in self.model.module.modules():
                if isinstance(layer, nn.Linear):
                    hooks.enter_context(layer.register_forward_hook(compare))
            self.compute_padded_logits([ids] * size, length)
        return all(agreements)

    def compute_padded_logits(self, rows: Sequence[TokenIds], length: int) -> Tensor:
        """Pad `rows` to `length`, and return the logits of Transformers' forward pass."""
        mask_BL = np.arange(length) < np.array([[len(ids)] for ids in rows])
        ids_BL = np.full(mask_BL.shape, self.model.module.config.pad_token_id or 0)
        ids_BL[mask_BL] = np.concatenate(rows)
        mask = torch.tensor(mask_BL, dtype=torch.long, device=self.model.device)
        logits_BK: Tensor = self.model.module(
            **self._build_model_inputs(ids_BL), attention_mask=mask
        ).logits
        heartbeat.beat()
        return logits_BK

    def _build_model_inputs(self, ids_BL: TokenIds) -> dict[str, Tensor]:
        """Return the model's `input_ids`, and its `token_type_ids` if it uses them."""
        ids = torch.tensor(ids_BL, dtype=torch.long, device=self.model.device)
        if (
            self._encoder.separator_id is None
            or self.model.module.config.model_type == "distilbert"
        ):
            return {"input_ids": ids}
        separators = ids == self._encoder.separator_id
        return {"input_ids": ids, "token_type_ids": (separators.cumsum(1) > separators).long()}

    def _select_reward(self, logits_K: Tensor) -> Tensor:
        """Return the selected label's logit, after the configured activation."""
        if not logits_K.isfinite().all():
            # Stay non-finite so that the engine reports an error. An activation could give 0 or 1.
            return logits_K.sum()
        if self._config.activation == "softmax":
            return logits_K.softmax(0)[self._label_index]
        logit = logits_K[self._label_index]
        return logit.sigmoid() if self._config.activation == "sigmoid" else logit
