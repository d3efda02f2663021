"""LoRA adapters in the fused layers: which adapters they support, and the adapted projections.

An adapter is never merged into its base. Projections that share an input share one matmul for their
A matrices, and each B matmul adds its result to its own columns of the base's output. The matrices
stay those of PEFT's layers, as views, so they follow weight updates, sleep and wake.

Shape legend: T tokens, I inputs, O outputs, R the summed ranks of merged projections.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from cluster.checkpoint.formats import get_text_model
from cluster.engine.kernels import eager
from cluster.engine.weights.merged_linear import Matmul, can_merge, merge

ADAPTER = "default"
"""The name under which Transformers loads an adapter."""
RANK_STEP = 8
"""Merged A matrices are padded to a multiple of this many rows. At other widths, MKL may round a
token by its position, and a GPU's rows are not aligned for its fastest kernels."""


def has_adapter(module: Any) -> bool:
    """Return whether an adapter has changed the text layers of `module`."""
    return any(map(_is_from_peft, get_text_model(module).modules()))


def find_unsupported_feature(module: Any) -> str | None:
    """Return what the adapter of `module` does beyond plain LoRA, or None if there is nothing.

    Plain LoRA adapts any linear layers, with any ranks and scales. It may also have dropout, a head
    and embeddings of its own.
    """
    config = getattr(module, "peft_config", {}).get(ADAPTER)
    if getattr(config, "layer_replication", None):
        return "the adapter repeats layers (layer_replication)"
    body = get_text_model(module)
    for path, part in body.named_modules():
        if _is_from_peft(part) and (feature := _describe_feature(part, body)):
            return f"the adapter {feature} ({path})"
    return None


def _is_from_peft(part: nn.Module) -> bool:
    return type(part).__module__.startswith("peft.")


def _describe_feature(part: Any, body: Any) -> str | None:
    kind = type(part)
    if kind.__name__ == "ModulesToSaveWrapper":
        return None if part is body.get_input_embeddings() else "replaces a whole module"
    if (kind.__module__, kind.__name__) != ("peft.tuners.lora.layer", "Linear"):
        return f"has a PEFT layer of type {kind.__name__}"
    if variant := getattr(part, "lora_variant", {}).get(ADAPTER):
        return f"uses {type(variant).__name__}"
    down = part.lora_A[ADAPTER]
    up = part.lora_B[ADAPTER]
    if up.bias is not None:
        return "has a bias (lora_bias)"
    has_hooks = part._forward_hooks or part._forward_pre_hooks
    return "has hooks or special matrices" if has_hooks or not can_merge([down, up]) else None


def get_base_layer(projection: Any) -> Any:
    """Return the base model's layer of a projection, which may have an adapter."""
    return projection.base_layer if _is_from_peft(projection) else projection


def run_projection(projection: Any, x: Tensor) -> Tensor:
    """Run a linear layer that may have a plain adapter, with PEFT's bits but fewer temporaries."""
    out: Tensor = get_base_layer(projection)(x)
    if _is_from_peft(projection):
        update = projection.lora_B[ADAPTER](projection.lora_A[ADAPTER](x))
        out += update.mul_(projection.scaling[ADAPTER])
    return out


def add_lora(base: Matmul, projections: Sequence[Any]) -> Matmul | LoraLinear:
    """Return `base`, the merged base layers of `projections`, with their adapter, if any."""
    return LoraLinear(base, projections) if any(map(_is_from_peft, projections)) else base


class LoraLinear:
    """Merged projections, some or all of which have a plain LoRA adapter.

    Attributes:
        matmuls: The base's matmul, that of the A matrices, and that of each B matrix.
    """

    def __init__(self, base: Matmul, projections: Sequence[Any]) -> None:
        adapted = filter(_is_from_peft, projections)
        self._base = base
        self._down = _merge_padded([each.lora_A[ADAPTER] for each in adapted])
        self._ups: list[LoraUp] = []
        widths = self._down.out_features, base.out_features
        first_rank = 0
        first_column = 0
        for projection in projections:
            if _is_from_peft(projection):
                self._ups.append(LoraUp(projection, first_rank, first_column, widths))
                first_rank += self._ups[-1].in_features
            first_column += projection.out_features
        self.matmuls: list[Matmul] = [base, self._down, *self._ups]

    def __call__(self, x_TI: Tensor) -> Tensor:
        out_TO: Tensor = self._base(x_TI)
        low_TR = self._down(x_TI)
        for up in self._ups:
            up.accumulate(low_TR, out_TO)
        return out_TO


def _merge_padded(layers: list[nn.Linear]) -> Matmul:
    """Merge A matrices for torch's matmul. The native one does not take matrices this narrow."""
    first = layers[0]
    if n_missing := -sum(layer.out_features for layer in layers) % RANK_STEP:
        padding = nn.Linear(first.in_features, n_missing, bias=False, device="meta")
        with torch.inference_mode(first.weight.is_inference()):
            zeros = first.weight.new_zeros(padding.weight.shape)
            padding.weight = nn.Parameter(zeros, requires_grad=False)
        layers = [*layers, padding]
    return merge(layers, eager)


class LoraUp(nn.Linear):
    """The B matrix of one projection, which reads and writes some columns of wider tensors.

    Attributes:
        layout: What may select the matmul's kernel besides its shape. The probe of batch invariance
            tests each distinct layout.
    """

    def __init__(
        self, projection: Any, first_rank: int, first_column: int, widths: tuple[int, int]
    ) -> None:
        up = merge([projection.lora_B[ADAPTER]], eager)
        super().__init__(up.in_features, up.out_features, bias=False, device="meta")
        self.weight = up.get_parameter("weight")
        self._scale = float(projection.scaling[ADAPTER])
        self._ranks = slice(first_rank, first_rank + up.in_features)
        self._columns = slice(first_column, first_column + up.out_features)
        self._widths = widths
        self.layout = first_rank, first_column, widths, self._scale

    def accumulate(self, low_TR: Tensor, out_TO: Tensor) -> None:
        """Add this projection's scaled update to its columns of `out_TO`."""
        out_TO[:, self._columns].addmm_(low_TR[:, self._ranks], self.weight.t(), alpha=self._scale)

    def forward(self, input: Tensor) -> Tensor:
        """Run `accumulate` in the memory layout of a forward pass, for the probe of invariance."""
        low_TR, out_TO = (input.new_zeros(len(input), width) for width in self._widths)
        # The second sum starts from values of its own size, so that both terms affect its rounding.
        for factor in (0.7, 1.0):
            low_TR[:, self._ranks] = factor * input
            self.accumulate(low_TR, out_TO)
        return out_TO[:, self._columns]
