"""The layers of the encoders that `packed_encoder.py` runs, on the modules of Transformers.

Every step but attention is row-wise. After the last layer's keys and values, the BERT family and
DeBERTa compute only the token that the head reads.

Shape legend: T tokens, N sequences, D hidden size, H heads, S head size, P relative positions.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn

from cluster.engine.device.transfers import upload
from cluster.engine.invariance import list_linear_layers
from cluster.engine.invariance.weight_layout import Matmul
from cluster.engine.kernels import gpu
from cluster.engine.kernels.bidirectional import RelativeScores, Sequences
from cluster.progress import heartbeat

_AFTER_ATTENTION = (
    *("attention.output.dense", "attention.output.LayerNorm", "intermediate.dense"),
    *("intermediate.intermediate_act_fn", "output.dense", "output.LayerNorm"),
)
_BERT = attrgetter(
    *("attention.self.query", "attention.self.key", "attention.self.value"), *_AFTER_ATTENTION
)
_DEBERTA = attrgetter(
    *("attention.self.query_proj", "attention.self.key_proj", "attention.self.value_proj"),
    *_AFTER_ATTENTION,
)
_DISTILBERT = attrgetter(
    *("attention.q_lin", "attention.k_lin", "attention.v_lin", "attention.out_lin"),
    *("sa_layer_norm", "ffn.lin1", "ffn.activation", "ffn.lin2", "output_layer_norm"),
)


@dataclass(frozen=True, slots=True)
class Pass:
    """The sequences of one forward pass.

    Attributes:
        whole: Their rows, with a query for every token.
        firsts: Their rows, with a query for each one's first token.
        first_rows: The rows of those tokens, repeated up to a bucket size.
        positions_T: Each token's position in its sequence.
    """

    whole: Sequences
    firsts: Sequences
    first_rows: Tensor
    positions_T: Tensor


class BertLayers:
    """The layers of BERT, DistilBERT, ELECTRA and the RoBERTa models."""

    def __init__(self, module: Any) -> None:
        self.module = module
        self._n_heads = module.config.num_attention_heads
        self._layers = self._list_layers(module.base_model)

    def _list_layers(self, body: Any) -> list[tuple[Any, ...]]:
        if self.module.config.model_type == "distilbert":
            return [*map(_DISTILBERT, body.transformer.layer)]
        return [*map(_BERT, body.encoder.layer)]

    def list_matmuls(self) -> list[Matmul]:
        return list_linear_layers(self.module.base_model)

    def compute_pooled(self, hidden_TD: Tensor, rows: Pass) -> Tensor:
        """Return the final hidden state of each sequence's first token, and then padding."""
        sequences = rows.whole
        attend = self._prepare_attention()
        for index, layer in enumerate(self._layers):
            query, key, value, output, attention_norm, up, activation, down, norm = layer
            keys_THS, values_THS = (self._split_heads(each(hidden_TD)) for each in (key, value))
            if layer is self._layers[-1]:
                hidden_TD = hidden_TD.index_select(0, rows.first_rows)
                sequences = rows.firsts
            queries_THS = self._split_heads(query(hidden_TD))
            attended_TD = attend(sequences, index, queries_THS, keys_THS, values_THS)
            hidden_TD = attention_norm(output(attended_TD).add_(hidden_TD))
            hidden_TD = norm(down(activation(up(hidden_TD))).add_(hidden_TD))
            heartbeat.beat()
        return hidden_TD

    def _split_heads(self, x_TD: Tensor) -> Tensor:
        return x_TD.view(len(x_TD), self._n_heads, -1)

    def _prepare_attention(self) -> Callable[[Sequences, int, Tensor, Tensor, Tensor], Tensor]:
        """Return the attention of one pass: (sequences, layer, query, key, value) -> output."""
        return lambda sequences, _, query, key, value: sequences.attend(
            query, key, value, query.shape[2] ** -0.5
        )

    def apply_head(self, pooled_ND: Tensor) -> Tensor:
        module = self.module
        features = pooled_ND[:, None]
        if module.config.model_type == "bert":
            features = module.bert.pooler(features)
        elif module.config.model_type == "deberta-v2":
            features = module.pooler(features)
        elif module.config.model_type == "distilbert":
            features = module.pre_classifier(pooled_ND).relu()
        logits_NK: Tensor = module.classifier(features)
        return logits_NK


class DebertaLayers(BertLayers):
    """The layers of DeBERTa-v2 and v3, whose scores have terms for relative positions."""

    def __init__(self, module: Any, max_tokens: int) -> None:
        super().__init__(module)
        encoder = module.base_model.encoder
        self._n_places = len(encoder.rel_embeddings.weight)
        keys, query = (torch.empty(1, length, 0) for length in (max_tokens, 1))
        backward = encoder.get_rel_pos(keys, query).flatten()  # for the distances 0, -1, -2, ...
        buckets = torch.cat([backward.flip(0), -backward[1:]])
        self._places = (buckets + self._n_places // 2).clamp(0, self._n_places - 1).int().numpy()

    @staticmethod
    def supports(config: Any) -> bool:
        has_both_terms = {"c2p", "p2c"} <= set(config.pos_att_type or ())
        has_convolution = getattr(config, "conv_kernel_size", 0) > 0
        return bool(config.relative_attention and has_both_terms and not has_convolution)

    def _list_layers(self, body: Any) -> list[tuple[Any, ...]]:
        return [*map(_DEBERTA, body.encoder.layer)]

    def list_matmuls(self) -> list[Matmul]:
        embeddings_PD = self.module.base_model.encoder.rel_embeddings.weight
        return [*super().list_matmuls(), _PositionScores(self._split_heads(embeddings_PD))]

    def _prepare_attention(self) -> Callable[[Sequences, int, Tensor, Tensor, Tensor], Tensor]:
        encoder = self.module.base_model.encoder
        embeddings_PD = encoder.get_rel_embedding()
        places = upload(self._places, embeddings_PD.device)

        def attend(
            sequences: Sequences, index: int, query: Tensor, key: Tensor, value: Tensor
        ) -> Tensor:
            own = encoder.layer[index].attention.self
            to_key = own.key_proj if own.share_att_key else own.pos_key_proj
            to_query = own.query_proj if own.share_att_key else own.pos_query_proj
            query_HQP = _score_positions(query, self._split_heads(to_key(embeddings_PD)))
            key_HTP = _score_positions(key, self._split_heads(to_query(embeddings_PD)))
            relative = RelativeScores(query_HQP, key_HTP, places)
            return sequences.attend(query, key, value, (3 * query.shape[2]) ** -0.5, None, relative)

        return attend


def _score_positions(x_THS: Tensor, positions_PHS: Tensor) -> Tensor:
    """Return each head's product of each token with each relative position, as [H, T, P]."""
    return torch.bmm(x_THS.transpose(0, 1), positions_PHS.permute(1, 2, 0))


class _PositionScores(nn.Linear):
    """`_score_positions` as a layer, for the probe of batch invariance."""

    def __init__(self, positions_PHS: Tensor) -> None:
        n_places, n_heads, size = positions_PHS.shape
        super().__init__(n_heads * size, n_heads * n_places, bias=False, device="meta")
        self.weight = nn.Parameter(positions_PHS.detach(), requires_grad=False)

    def forward(self, input: Tensor) -> Tensor:
        x_THS = input.view(len(input), *self.weight.shape[1:])
        return _score_positions(x_THS, self.weight).transpose(0, 1).flatten(1)


class ModernBertLayers:
    """The layers of ModernBERT, which have rotary embeddings and local windows."""

    def __init__(self, module: Any) -> None:
        self.module = module

    def list_matmuls(self) -> list[Matmul]:
        return list_linear_layers(self.module.base_model)

    def compute_pooled(self, hidden_TD: Tensor, rows: Pass) -> Tensor:
        """Return the pooled hidden state of each sequence, which padding may follow."""
        body = self.module.base_model
        config = body.config
        n_heads = config.num_attention_heads
        angles = {
            kind: [
                x[0].contiguous() for x in body.rotary_emb(hidden_TD, rows.positions_T[None], kind)
            ]
            for kind in set(config.layer_types)
        }
        for layer, kind in zip(body.layers, config.layer_types, strict=True):
            qkv = layer.attn.Wqkv(layer.attn_norm(hidden_TD)).view(len(hidden_TD), 3 * n_heads, -1)
            cosine, sine = angles[kind]
            gpu.rotate(qkv, n_heads, cosine, sine, None, 0.0)
            query, key, value = qkv.chunk(3, 1)
            window = config.sliding_window if kind == "sliding_attention" else None
            attended_TD = rows.whole.attend(query, key, value, query.shape[2] ** -0.5, window)
            hidden_TD = layer.attn.Wo(attended_TD).add_(hidden_TD)
            hidden_TD = layer.mlp(layer.mlp_norm(hidden_TD)).add_(hidden_TD)
            heartbeat.beat()
        final_TD: Tensor = body.final_norm(hidden_TD)
        if config.classifier_pooling == "cls":
            return final_TD.index_select(0, rows.first_rows)
        return torch.stack([final_TD[span].mean(0) for span in rows.whole.keys])

    def apply_head(self, pooled_ND: Tensor) -> Tensor:
        logits_NK: Tensor = self.module.classifier(self.module.head(pooled_ND))
        return logits_NK
