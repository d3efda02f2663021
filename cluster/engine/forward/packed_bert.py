"""Padding-free forward pass for the BERT family on a CPU.

The tokens of several sequences share each matmul, and attention runs per sequence. After the last
layer's keys and values, only the token that the head reads is computed.

Shape legend: T tokens of one forward pass, L tokens of one sequence, D hidden size, K labels.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad, scaled_dot_product_attention

from cluster.engine.invariance import find_invariant_sizes_lazily
from cluster.progress import heartbeat

FORWARD_TOKENS = 1024
_BERT = attrgetter(
    *("attention.self.query", "attention.self.key", "attention.self.value"),
    *("attention.output.dense", "attention.output.LayerNorm", "intermediate.dense"),
    *("intermediate.intermediate_act_fn", "output.dense", "output.LayerNorm"),
)
_DISTILBERT = attrgetter(
    *("attention.q_lin", "attention.k_lin", "attention.v_lin", "attention.out_lin"),
    *("sa_layer_norm", "ffn.lin1", "ffn.activation", "ffn.lin2", "output_layer_norm"),
)
PACKED_TYPES = ("bert", "distilbert", "roberta", "xlm-roberta")

Inputs = Mapping[str, Tensor]
"""The `input_ids` of one sequence, and its `token_type_ids` if the model takes them."""


class PackedBert:
    """Runs a BERT-like classifier on several sequences at once, without padding each sequence.

    Args:
        module: The Transformers model.
        invariant: Whether to pad each forward pass to a token count at which a sequence's result
            does not depend on the other sequences.
    """

    def __init__(self, module: Any, invariant: bool) -> None:
        self._module = module
        body = module.base_model
        if module.config.model_type == "distilbert":
            self._layers = [_DISTILBERT(layer) for layer in body.transformer.layer]
        else:
            self._layers = [_BERT(layer) for layer in body.encoder.layer]
        self._sizes: tuple[int, ...] = ()
        self._budget = FORWARD_TOKENS
        if invariant:
            self._sizes, self._probe = find_invariant_sizes_lazily(module, FORWARD_TOKENS)
            self._budget = min(FORWARD_TOKENS, max(self._sizes, default=0))

    def compute_logits(self, inputs: Sequence[Inputs]) -> Iterator[Tensor]:
        """Yield the logits [K] of each sequence, in order."""
        group: list[Tensor] = []
        for sequence in inputs:
            embedded_LD = self._module.base_model.embeddings(**sequence)[0]
            if group and sum(map(len, group)) + len(embedded_LD) > self._budget:
                yield from self._forward(group)
                group = []
            group.append(embedded_LD)
        yield from self._forward(group)

    def _forward(self, embedded: list[Tensor]) -> Iterator[Tensor]:
        bounds = list(accumulate(map(len, embedded), initial=0))
        key_spans = query_spans = [slice(start, end) for start, end in pairwise(bounds)]
        hidden_TD = self._pad(torch.cat(embedded))
        for layer in self._layers:
            query, key, value, output, attention_norm, up, activation, down, norm = layer
            keys_TD = key(hidden_TD)
            values_TD = value(hidden_TD)
            if layer is self._layers[-1]:
                hidden_TD = self._pad(hidden_TD[bounds[:-1]])
                query_spans = [slice(row, row + 1) for row in range(len(embedded))]
            queries_TD = query(hidden_TD)
            attended_TD = torch.zeros_like(hidden_TD)
            for rows, span in zip(query_spans, key_spans, strict=True):
                attended_TD[rows] = self._attend(queries_TD[rows], keys_TD[span], values_TD[span])
            hidden_TD = attention_norm(output(attended_TD).add_(hidden_TD))
            hidden_TD = norm(down(activation(up(hidden_TD))).add_(hidden_TD))
            heartbeat.beat()
        return (self._apply_head(hidden_TD[rows].clone())[0] for rows in query_spans)

    def _attend(self, *states_LD: Tensor) -> Tensor:
        n_heads = self._module.config.num_attention_heads
        query, key, value = (x.view(1, len(x), n_heads, -1).transpose(1, 2) for x in states_LD)
        return scaled_dot_product_attention(query, key, value)[0].transpose(0, 1).flatten(1)

    def _apply_head(self, first_1D: Tensor) -> Tensor:
        module = self._module
        features = first_1D[None]
        if module.config.model_type == "bert":
            features = module.bert.pooler(features)
        elif module.config.model_type == "distilbert":
            features = module.pre_classifier(first_1D).relu()
        logits_1K: Tensor = module.classifier(features)
        return logits_1K

    def _pad(self, hidden_TD: Tensor) -> Tensor:
        n_rows = len(hidden_TD)
        if not self._sizes or n_rows > self._budget:  # An oversized sequence always runs alone.
            return hidden_TD
        self._sizes = self._probe.confirm(self._sizes, n_rows)
        size = next(size for size in self._sizes if size >= n_rows)
        return pad(hidden_TD, (0, 0, 0, size - n_rows))
