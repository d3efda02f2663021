"""The images of one batch, in the form that its forward pass needs.

Shape legend: T computed tokens, R those of them that stand for pixels, D hidden size, S stages (the
embedding, then each layer to whose output Qwen3-VL adds features).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor
from torch.nn.functional import pad


@dataclass(frozen=True, slots=True)
class PackedImages:
    """The features of a packed batch's images, and its positions if they have three axes."""

    rows_R: Tensor
    features_SRD: Tensor | None
    positions_3T: Tensor | None

    @contextmanager
    def insert_into(self, text_model: Any) -> Iterator[None]:
        """Apply them to a forward pass of Transformers' layers, or of the fused ones."""
        with ExitStack() as hooks:
            if self.features_SRD is not None:
                stages = text_model.embed_tokens, *text_model.layers
                for i, features_RD in enumerate(self.features_SRD):
                    write = partial(self._write, features_RD, i > 0)
                    hooks.enter_context(stages[i].register_forward_hook(write))
            if self.positions_3T is not None:
                register = text_model.rotary_emb.register_forward_pre_hook
                replace_positions = partial(_replace_positions, self.positions_3T)
                hooks.enter_context(register(replace_positions, with_kwargs=True))
            yield

    def _write(self, features_RD: Tensor, adds: bool, _: Any, __: Any, hidden: Tensor) -> None:
        hidden_TD = hidden.view(hidden.shape[-2:])
        write = hidden_TD.index_add_ if adds else hidden_TD.index_copy_
        write(0, self.rows_R, features_RD.to(hidden.dtype))


def _replace_positions(
    positions_3T: Tensor, _: Any, inputs: Sequence[Tensor], __: Any
) -> tuple[tuple[Tensor, Tensor], dict[str, Any]]:
    hidden = inputs[0]
    padded_3T = pad(positions_3T, (0, hidden.shape[-2] - positions_3T.shape[1]))
    return (hidden, padded_3T[:, None]), {}


@dataclass(frozen=True, slots=True)
class ChatImages:
    """The pixels of each chat of a batch, for Transformers' own forward pass.

    Attributes:
        pixels: The processor's tensors for each chat. They are empty if it has no image.
        token_id: The id that replaces the negative ones.
    """

    pixels: Sequence[Mapping[str, Tensor]]
    token_id: int

    def run(self, body: Any, index: int, ids_1T: Tensor) -> Any:
        """Return the output of the model `body` for the chat `index`."""
        is_image_1T = ids_1T < 0
        inputs = {name: tensor.to(ids_1T.device) for name, tensor in self.pixels[index].items()}
        inputs["input_ids"] = ids_1T.masked_fill(is_image_1T, self.token_id)
        if "image_grid_thw" in inputs:
            inputs["mm_token_type_ids"] = is_image_1T.int()
        try:
            return body(**inputs, use_cache=False)
        finally:
            if "image_grid_thw" in inputs:  # Qwen would shift the next chat's positions by these.
                body.rope_deltas = None
