"""The layers of a custom reward head, built from a checkpoint's tensors.

Shape legend: R token positions that the head scores, D hidden size, K outputs.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from cluster.checkpoint.heads.heads import (
    LOGITS,
    Activation,
    Floats,
    Head,
    HeadResult,
    compute_head_result,
)

NORM_EPSILON = 1e-5
"""The default epsilon of torch's batch normalization."""

Tensors = Mapping[str, Tensor]


class TokenRows(NamedTuple):
    """The rows of the LM head that a reward head with `tokens` consists of.

    Attributes:
        ids: Each token's row, in the order of the head's outputs.
        shapes: The shape of each tensor of the LM head, by name.
        is_tied: Whether the LM head's weight is the input embedding.
        dtype: The dtype to which the rows are rounded.
        softcap: If set, the model's logits are softcap * tanh(logits / softcap).
    """

    ids: Mapping[str, int]
    shapes: Mapping[str, tuple[int, ...]]
    is_tied: bool
    dtype: torch.dtype
    softcap: float | None = None


class RewardHead(nn.Module):
    """A custom reward head as a torch module, which replaces a model's `score` layer.

    The constructor builds it from a description (`Head`) and the checkpoint's tensors. It raises
    KeyError, ValueError, IndexError or RuntimeError if the two do not match.

    Attributes:
        transform_KK: An optional K x K matrix, on the CPU, that mixes the head's K outputs before
            they are weighted and summed into the reward.
        learns: Whether the head is being trained. `forward` then returns the differentiable reward
            instead of the outputs of the last layer.
        token_rows: Where the weights come from, if they were loaded from the LM head.
    """

    def __init__(self, head: Head, tensors: Tensors, learns: bool = False) -> None:
        super().__init__()
        self.head = head
        self.learns = learns
        self.token_rows: TokenRows | None = None
        self.outputs = Mlp(head.layers or (LOGITS,), head.activation, tensors)
        self.gate: Mlp | None = None
        self._gate_scale = 1.0
        if head.gate is not None:
            gate = head.gate
            self.gate = Mlp(gate.layers, gate.activation, tensors, gate.norms)
            self._gate_scale = float(tensors[gate.scale]) if gate.scale else 1.0
        self.transform_KK: Floats | None = None
        if head.transform:
            self.transform_KK = tensors[head.transform].double().numpy()
        self._mean_and_deviation = head.mean, head.deviation
        if head.normalise != "no":
            mean, variance = (float(tensors[f"{head.normaliser}.{x}"]) for x in ("mean", "var"))
            self._mean_and_deviation = (
                (mean if "shift" in head.normalise else 0.0),
                math.sqrt(variance),
            )
        self._fixed_weights_K = np.array(head.weights or tuple(head.tokens.values()) or (1.0,))
        self._reduce_last_layer()

    def forward(self, hidden: Tensor) -> Tensor:
        """Map hidden states [..., D] to outputs [..., K], or to rewards [..., 1] in training."""
        if self.learns:
            return self._compute_training_reward(hidden)[..., None]
        return self.outputs(hidden)  # type: ignore[no-any-return]

    def _compute_training_reward(self, hidden: Tensor) -> Tensor:
        """Compute the reward for training: differentiably, in torch and without autocast."""
        with torch.autocast(hidden.device.type, enabled=False):
            outputs = self.outputs(hidden)
        if self.head.output == "softmax":
            outputs = outputs.double().softmax(-1)
        reward = (
            outputs.double() * outputs.new_tensor(self._fixed_weights_K, dtype=torch.double)
        ).sum(-1)
        return (torch.sigmoid(reward) if self.head.output == "sigmoid" else reward).float()

    def compute_result(self, outputs_RK: Floats, gate_GK: Floats) -> HeadResult:
        """Compute one chat's reward, per-objective scores and step rewards from raw outputs.

        Args:
            outputs_RK: The head's outputs at each token position that it scores.
            gate_GK: The outputs of the gating network, which determine the weight of each head
                output. It has one row, or none if the head has no gating network.
        """
        if self.token_rows and (cap := self.token_rows.softcap):
            outputs_RK = cap * np.tanh(outputs_RK / cap)
        weights_K = self._fixed_weights_K
        if self.head.gate is not None:
            weights_K = gate_GK[0]
            if self.head.gate.temperature is not None:
                weights_K = np.exp((weights_K - weights_K.max()) / self.head.gate.temperature)
                weights_K = weights_K / weights_K.sum()
            weights_K = weights_K * self._gate_scale
        return compute_head_result(
            self.head, outputs_RK, weights_K, self.transform_KK, self._mean_and_deviation
        )

    @property
    def saved_names(self) -> dict[str, str]:
        """A map from this module's parameter names to the tensor names in the checkpoint.

        It covers the head's own layers, but not those of its gating network.
        """
        layers = self.head.layers or (LOGITS,)
        keys = [key for key, _ in self.outputs.named_parameters()]
        parts = (key.split(".") for key in keys)
        return {
            f"outputs.{key}": f"{layers[int(index)]}.{part}"
            for key, (index, part) in zip(keys, parts, strict=True)
        }

    @property
    def gain(self) -> float:
        """Upper bound on the head's output norm divided by its input norm, without biases."""
        weighted = float(np.linalg.norm(self._fixed_weights_K)) if self.learns else 1.0
        norms = (float(layer.weight.float().norm()) for layer in self.outputs.linears)
        return weighted * math.prod(norms)

    def _reduce_last_layer(self) -> None:
        """Shrink the last layer so that it has one output per objective, such as helpfulness.

        If the layer predicts (mean, uncertainty) pairs, only the rows for the means are kept. If it
        predicts several quantiles per objective, their rows are averaged.

        Raises:
            ValueError: The resulting number of outputs does not match the head's description.
        """
        last = self.outputs.linears[-1]
        weight = last.weight.data
        bias = last.bias if last.bias is None else last.bias.data
        n_expected = self.gate.linears[-1].out_features if self.gate else len(self._fixed_weights_K)
        if self.head.spreads:
            weight = weight[::2]
            bias = None if bias is None else bias[::2]
        if self.head.quantiles and len(weight) % n_expected == 0:
            weight = weight.view(n_expected, -1, weight.shape[1]).mean(1)
            bias = None if bias is None else bias.view(n_expected, -1).mean(1)
        if len(weight) != n_expected:
            raise ValueError(
                f"the head's last layer has {len(weight)} outputs, but its gate or `weights` "
                f"specifies {n_expected}; each output needs one weight, either listed in `weights` "
                "or computed by the gating network (`gate`)"
            )
        if self.head.objectives and len(self.head.objectives) != n_expected:
            raise ValueError(
                f"the head has {n_expected} outputs, but `objectives` has "
                f"{len(self.head.objectives)} names; list one name for each output"
            )
        if self.transform_KK is not None and self.transform_KK.shape != (n_expected, n_expected):
            raise ValueError(
                f"the tensor {self.head.transform} (`transform`), which mixes the head's outputs, "
                f"must be a {n_expected} x {n_expected} matrix, got shape {self.transform_KK.shape}"
            )
        _set_parameters(last, weight, bias)


class Mlp(nn.Module):
    """An MLP: linear layers with an activation between them.

    `norms` names the checkpoint's batch normalization layers, one after each activation. Each is
    merged into the weights of the next linear layer when the MLP is built.
    """

    def __init__(
        self,
        names: Sequence[str],
        activation: Activation,
        tensors: Tensors,
        norms: Sequence[str] = (),
    ) -> None:
        super().__init__()
        if not names:
            raise ValueError(
                "the reward head or its gating network (`gate`) has no layers; list the name of at "
                "least one linear layer in its `layers`"
            )
        self.linears = [_build_linear(name, tensors) for name in names]
        for index, layer in enumerate(self.linears):
            self.add_module(str(index), layer)
        self._activation = getattr(functional, activation)
        for norm, layer in zip(norms, self.linears[1:], strict=False):
            _fold_batch_norm(layer, norm, tensors)

    def forward(self, x: Tensor) -> Tensor:
        first, *others = self.linears
        hidden: Tensor = first(x.to(first.weight.dtype))
        for layer in others:
            hidden = layer(self._activation(hidden))
        return hidden


def _build_linear(name: str, tensors: Tensors) -> nn.Linear:
    weight = tensors[f"{name}.weight"]
    bias = tensors.get(f"{name}.bias")
    layer = nn.Linear(weight.shape[1], weight.shape[0], bias=bias is not None, device="meta")
    _set_parameters(layer, weight, bias)
    return layer


def _set_parameters(layer: nn.Linear, weight: Tensor, bias: Tensor | None) -> None:
    layer.weight = nn.Parameter(weight.contiguous(), requires_grad=False)
    new = None if bias is None else nn.Parameter(bias.contiguous(), requires_grad=False)
    layer.register_parameter("bias", new)
    layer.out_features = len(weight)


def _fold_batch_norm(layer: nn.Linear, norm: str, tensors: Tensors) -> None:
    """Fold the preceding batch normalization, in evaluation mode, into `layer`."""
    names = ("running_mean", "running_var", "weight", "bias")
    mean, variance, gain, offset = (tensors[f"{norm}.{name}"].float() for name in names)
    factor = gain / torch.sqrt(variance + NORM_EPSILON)
    weight = layer.weight.float()
    bias = weight @ (offset - mean * factor) + (0 if layer.bias is None else layer.bias)
    _set_parameters(layer, (weight * factor).to(layer.weight.dtype), bias.to(layer.weight.dtype))
