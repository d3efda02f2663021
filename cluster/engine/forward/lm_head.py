"""The language model head, of which a reward head that reads token logits keeps only a few rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from cluster.checkpoint.heads.heads import LANGUAGE_HEADS
from cluster.config import EngineConfig
from cluster.engine.weights.head_layers import TokenRows
from cluster.engine.weights.head_loading import read_head_tensors
from cluster.engine.weights.loaded_model import LoadedModel

ROWS_PER_CHUNK = 8192


def get_token_rows(model: LoadedModel) -> TokenRows | None:
    """Return where the head's weights come from, if they are rows of the LM head."""
    return model.custom_head.token_rows if model.custom_head else None


def update_token_rows(model: LoadedModel, name: str, tensor: Tensor) -> None:
    """Follow an update of the tensor `name`, which the model's own weights already have."""
    if not (rows := get_token_rows(model)) or not model.custom_head:
        return
    layer = model.custom_head.outputs.linears[0]
    ids = list(rows.ids.values())
    if rows.is_tied and not name.endswith(".bias"):
        layer.weight.copy_(get_embedding(model)[ids].to(rows.dtype))
    elif name in rows.shapes:
        getattr(layer, name.rpartition(".")[2]).copy_(tensor[ids].to(rows.dtype))


def get_embedding(model: LoadedModel) -> Tensor:
    """Return the weights of the input embedding."""
    weight: Tensor = model.module.get_input_embeddings().weight
    return weight


def compute_label_mass(
    model: LoadedModel, config: EngineConfig, score: Callable[[], Any], tokens: Sequence[str]
) -> tuple[float, int, float] | None:
    """Return the total probability of `tokens`, and the likeliest token's id and probability.

    `score` scores one input with `model`. The rest of the LM head is read from the checkpoint, and
    never reaches the device. The result is None if the head does not read these tokens.
    """
    head = model.custom_head
    rows = get_token_rows(model)
    if not head or not rows or head.head.at or head.head.steps or set(tokens) - rows.ids.keys():
        return None
    states: list[Tensor] = []
    with head.outputs.register_forward_pre_hook(lambda _, inputs: states.append(inputs[0])):
        score()
    if not states:
        return None
    hidden_D = states[-1][-1].float().cpu()
    saved = read_head_tensors(config, lambda name: name.partition(".")[0] in LANGUAGE_HEADS)
    parts = {name.rpartition(".")[2]: tensor for name, tensor in saved.items()}
    weight_VD = get_embedding(model) if rows.is_tied else parts["weight"]
    chunks = torch.split(weight_VD, ROWS_PER_CHUNK)
    logits_V = torch.cat([chunk.cpu().float() @ hidden_D for chunk in chunks])
    logits_V = logits_V + parts.get("bias", 0)
    if rows.softcap:
        logits_V = rows.softcap * torch.tanh(logits_V / rows.softcap)
    probabilities_V = logits_V.softmax(0)
    mass = probabilities_V[[rows.ids[token] for token in tokens]].sum()
    return float(mass), int(probabilities_V.argmax()), float(probabilities_V.max())
