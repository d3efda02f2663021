"""Images self-check: a packed pass must treat an image as Transformers' own forward pass does.

Wrong positions can stay within the rounding error of 16-bit hidden states. The embeddings and the
rotary angles with which both passes start are therefore compared too, almost exactly.

Shape legend: T tokens, D hidden size.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from cluster.checkpoint.formats import get_text_model
from cluster.engine.batch.packing import pack
from cluster.engine.device.out_of_memory import is_out_of_memory
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.tower import Tower
from cluster.engine.forward.transformers_forward import TransformersForward
from cluster.engine.kernels.recurrence.layers import avoid_fla_in_float32
from cluster.engine.kernels.transformers_attention import disable_cudnn_attention
from cluster.engine.startup.self_checks.trials import (
    differ_beyond_rounding,
    measure_relative_error,
    summarize_error,
)
from cluster.engine.weights.fp8 import disable_input_rounding
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.types import Encoding

MAX_INPUT_ERROR = 2.0**-9
"""The relative error of a token's embedding or rotary angles: a few values may round otherwise."""


@disable_cudnn_attention()
@torch.inference_mode()
def check_images(
    forward: PackedForward, own: TransformersForward, tower: Tower, chat: Encoding
) -> str | None:
    """Return why `forward` treats `chat` and its image otherwise than `own` does, or None."""
    model = forward.model
    batch = pack([chat])
    with disable_input_rounding(model.module):
        with avoid_fla_in_float32(model.module):
            whole = tower.attach_pixels(batch, [chat])
            *expected_inputs, expected_TD = _record(model, lambda: next(own.compute_states(whole)))
        try:
            packed = tower.attach_features(batch, [chat])
            packed = replace(packed, last_token_N=np.arange(chat.n_tokens))
            *inputs, hidden_TD = _record(model, lambda: forward.compute_pooled(packed))
        except Exception as error:  # Another version of Transformers may have other interfaces.
            if is_out_of_memory(error):
                raise
            return f"the packed forward pass cannot take an image ({summarize_error(error)})"
    n = chat.n_tokens
    errors = [
        measure_relative_error(found[:n], expected[:n].float())
        for found, expected in zip(inputs, expected_inputs, strict=True)
    ]
    is_wrong = differ_beyond_rounding(hidden_TD, expected_TD[:n], model.dtype)
    if is_wrong or max(errors) > MAX_INPUT_ERROR:
        return "with an image, the packed forward pass differs from Transformers'"
    return None


def _record(model: LoadedModel, run: Callable[[], Tensor]) -> list[Tensor]:
    """Return the embeddings [T, D] and the rotary angles of a forward pass, then its result."""
    recorded: list[Tensor] = []

    def record(_: Any, inputs: Any, angles: tuple[Tensor, Tensor]) -> None:
        tensors = inputs[0], torch.cat(angles, -1)
        recorded.extend(each.movedim(-2, 0).flatten(1).clone() for each in tensors)

    with get_text_model(model.module).rotary_emb.register_forward_hook(record):
        result = run()
    return [*recorded, result]
