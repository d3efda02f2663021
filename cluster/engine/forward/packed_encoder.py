"""The padding-free forward pass of an encoder: the tokens of several sequences share each matmul.

On a CPU, attention runs for each sequence alone. On a GPU, it is one Triton kernel, which also
serves DeBERTa and ModernBERT.

Shape legend: T tokens of one forward pass, N its sequences, D hidden size, K labels.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from cluster.engine.batch.padding import round_up_to_bucket
from cluster.engine.device.transfers import upload_together
from cluster.engine.forward.encoder_layers import BertLayers, DebertaLayers, ModernBertLayers, Pass
from cluster.engine.invariance import RowProbe, find_invariant_sizes, find_invariant_sizes_lazily
from cluster.engine.kernels.bidirectional import Sequences
from cluster.types import TokenIds

CPU_FORWARD_TOKENS = 1024
GPU_FORWARD_BYTES = 16_384
"""On a GPU, a pass has this many tokens divided by the size of a value. It bounds the memory."""
CPU_HEAD_ROWS, GPU_HEAD_ROWS = 1, 64
"""The head always runs on this many rows, because their number selects its kernels."""
CPU_TYPES = ("bert", "distilbert", "roberta", "xlm-roberta")
GPU_TYPES = (*CPU_TYPES, "deberta-v2", "electra", "modernbert")


def can_pack(config: Any, has_kernel: bool) -> bool:
    """Return whether `PackedEncoder` implements the model of `config`."""
    if config.model_type not in (GPU_TYPES if has_kernel else CPU_TYPES):
        return False
    return config.model_type != "deberta-v2" or DebertaLayers.supports(config)


class PackedEncoder:
    """Runs a classifier on several sequences at once, without padding each sequence.

    Args:
        module: The Transformers model.
        is_invariant: Whether to pad each forward pass to a token count at which a sequence's
            result does not depend on the other sequences.
        has_kernel: Whether attention runs in the Triton kernel.
        separator_id: The token after which `token_type_ids` are 1, if the model takes any.
        token_budget: The most tokens of the sequences that share a pass, if below `max_rows`.

    Attributes:
        max_rows: The most tokens of a pass. It is 0 if no token count is batch-invariant.
    """

    def __init__(
        self,
        module: Any,
        is_invariant: bool,
        has_kernel: bool,
        separator_id: int | None,
        max_tokens: int,
        token_budget: float = math.inf,
    ) -> None:
        self._module = module
        self.has_kernel = has_kernel
        self._token_budget = token_budget
        self._separator_id = separator_id
        self._kernel_device = module.device if has_kernel else None
        self._layers = _build_layers(module, max_tokens)
        self._sizes: tuple[int, ...] = ()
        self._probe: RowProbe | None = None
        is_on_cpu = module.device.type == "cpu"
        self._head_rows = CPU_HEAD_ROWS if is_on_cpu else GPU_HEAD_ROWS
        self.max_rows = (
            CPU_FORWARD_TOKENS if is_on_cpu else GPU_FORWARD_BYTES // module.dtype.itemsize
        )
        if not is_invariant:
            return
        matmuls = self._layers.list_matmuls()
        if is_on_cpu:
            self._sizes, self._probe = find_invariant_sizes_lazily(module, self.max_rows, matmuls)
        else:
            self._sizes = find_invariant_sizes(module, self.max_rows, matmuls)
        self.max_rows = min(self.max_rows, max(self._sizes, default=0))

    def compute_logits(self, sequences: Sequence[TokenIds]) -> Tensor:
        """Launch all `sequences`, and return their logits [N, K]."""
        return self.apply_head(self.compute_pooled(sequences))

    def compute_pooled(
        self, sequences: Sequence[TokenIds], attention: type[Sequences] = Sequences
    ) -> Tensor:
        """Return the head's inputs [N, D]. A self-check sees each layer through `attention`."""
        return torch.cat([self._run_pass(group, attention) for group in self._group(sequences)])

    def apply_head(self, pooled_ND: Tensor) -> Tensor:
        n_missing = -len(pooled_ND) % self._head_rows
        pieces = torch.split(pad(pooled_ND, (0, 0, 0, n_missing)), self._head_rows)
        # A copy has the same alignment wherever its rows were.
        logits = [self._layers.apply_head(piece.clone()) for piece in pieces]
        return torch.cat(logits)[: len(pooled_ND)]

    def _group(self, sequences: Sequence[TokenIds]) -> Iterator[list[TokenIds]]:
        group: list[TokenIds] = []
        n_tokens = 0
        for ids in sequences:
            if group and n_tokens + len(ids) > min(self.max_rows, self._token_budget):
                yield group
                group = []
                n_tokens = 0
            group.append(ids)
            n_tokens += len(ids)
        yield group

    def _run_pass(self, sequences: list[TokenIds], attention: type[Sequences]) -> Tensor:
        bounds = list(accumulate(map(len, sequences), initial=0))
        n_padding = self._count_padding(bounds[-1])
        parts = np.concatenate([self._describe_tokens(ids) for ids in sequences], 1)
        first_rows = np.pad(bounds[:-1], (0, self._count_padding(len(sequences))), "edge")
        arrays = np.pad(parts, ((0, 0), (0, n_padding)), "edge"), first_rows
        (ids_T, positions_T, types_T), uploaded_rows = upload_together(arrays, self._module.device)
        whole, firsts = (attention.of(bounds, self._kernel_device, each) for each in (True, False))
        hidden_TD = self._embed(ids_T[None], positions_T[None], types_T[None])[0]
        rows = Pass(whole, firsts, uploaded_rows, positions_T)
        return self._layers.compute_pooled(hidden_TD, rows)[: len(sequences)]

    def _count_padding(self, n_rows: int) -> int:
        if not self._sizes or n_rows > self.max_rows:  # An oversized sequence always runs alone.
            return 0
        sizes = self._probe.confirm(self._sizes, n_rows) if self._probe else self._sizes
        return round_up_to_bucket(n_rows, sizes) - n_rows

    def _describe_tokens(self, ids: TokenIds) -> np.ndarray:
        """Return the ids, the positions and the token types of one sequence, as [3, tokens]."""
        config = self._module.config
        positions = np.arange(len(ids))
        if "roberta" in config.model_type:  # It counts from its pad id, and skips that token.
            is_text = ids != config.pad_token_id
            positions = is_text.cumsum() * is_text + config.pad_token_id
        is_separator = ids == self._separator_id
        return np.stack([ids, positions, is_separator.cumsum() > is_separator]).astype(np.int64)

    def _embed(self, ids: Tensor, positions: Tensor, types: Tensor) -> Tensor:
        body = self._module.base_model
        inputs = {"input_ids": ids}
        if body.config.model_type != "modernbert":
            inputs["position_ids"] = positions
        if body.config.model_type not in ("modernbert", "distilbert"):
            inputs["token_type_ids"] = types
        embedded: Tensor = body.embeddings(**inputs)
        if hasattr(body, "embeddings_project"):  # ELECTRA's embeddings may be narrower.
            embedded = body.embeddings_project(embedded)
        return embedded


def _build_layers(module: Any, max_tokens: int) -> BertLayers | ModernBertLayers:
    if module.config.model_type == "deberta-v2":
        return DebertaLayers(module, max_tokens)
    if module.config.model_type == "modernbert":
        return ModernBertLayers(module)
    return BertLayers(module)
