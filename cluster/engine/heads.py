"""Declarative reward heads: which tensors compute the reward, and at which tokens.

Most reward models end in one linear layer `score`, which is applied to the last token, and need no
description. A `Head` describes any other head. It comes from `known_heads`, from a checkpoint's
`reward_head.json` or from the engine's config. A head "reads" a token when it is applied to that
token's hidden state.

A checkpoint's Python code is never run for such a head, and this module does not import torch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from cluster.config_loader import STRICT, Positive, Text
from cluster.errors import InvalidInput
from cluster.types import Encoding, TokenIds

HEAD_DESCRIPTION_FILE = "reward_head.json"
"""The file in a checkpoint's folder that describes its head."""
Activation = Literal["relu", "selu", "gelu", "silu", "tanh"]
Floats = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True, kw_only=True)
class Gate:
    """A gating network, which computes the weight of each of a head's objectives for a chat."""

    __pydantic_config__: ClassVar[Any] = STRICT

    layers: tuple[Text, ...]
    """The gate's linear layers in order, by their names in the checkpoint without `.weight`."""
    activation: Activation = "relu"
    """The activation function between the gate's layers."""
    norms: tuple[Text, ...] = ()
    """The names of the gate's batch normalization layers, one after each activation."""
    at: str = ""
    """A text to search for. The gate reads the first token of its last occurrence. If this is
    empty, the gate reads the last token of the chat."""
    temperature: Positive | None = None
    """The temperature of a softmax over the gate's outputs. None applies no softmax."""
    scale: str = ""
    """The name of a scalar tensor that multiplies the weights that the gate computes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """The description of a custom reward head, which maps final hidden states to a reward."""

    __pydantic_config__: ClassVar[Any] = STRICT

    layers: tuple[Text, ...] = ()
    """The linear layers in order, by their names in the checkpoint without `.weight`."""
    activation: Activation = "relu"
    """The activation function between the head's layers."""
    tokens: Mapping[Text, float] = field(default_factory=dict)
    """An alternative to `layers`: the reward is a weighted sum of language model logits, and this
    maps each vocabulary token to its weight. `{"Yes": 1, "No": -1}` gives the log-odds of Yes
    against No."""
    dtype: Literal["model", "float32"] = "model"
    """The dtype of the layers: that of the model's weights, or float32."""
    quantiles: bool = False
    """Whether the last layer predicts several quantiles per objective, which are averaged."""
    spreads: bool = False
    """Whether the last layer's outputs are (mean, spread) pairs. Only the means are used."""
    objectives: tuple[Text, ...] = ()
    """A name for each of the head's outputs. Every score reports the outputs under these names."""
    transform: str = ""
    """The name of a matrix in the checkpoint that multiplies the outputs before weighting."""
    weights: tuple[float, ...] = ()
    """The weight of each output in the reward. Leave it empty for one output or with a gate."""
    gate: Gate | None = None
    """A gating network that computes the outputs' weights for each chat, instead of `weights`."""
    normaliser: str = ""
    """The name prefix of the checkpoint's tensors `.mean` and `.var`, which hold the mean and
    variance of the rewards in training."""
    normalise: Literal["no", "scale", "shift-and-scale"] = "no"
    """How to apply `normaliser`. `scale` divides each reward by the standard deviation, and
    `shift-and-scale` subtracts the mean first."""
    mean: float = 0.0
    """Without a normaliser: the value that is subtracted from each reward."""
    deviation: Positive = 1.0
    """Without a normaliser: the divisor of each reward, after `mean` is subtracted."""
    output: Literal["raw", "sigmoid", "softmax"] = "raw"
    """The output function. `sigmoid` is applied to the weighted sum; with the weights -1 and 1, it
    equals the softmax of two outputs. `softmax` turns the outputs into probabilities before they
    are weighted."""
    at: str | int = ""
    """A text or a token id to search for. The head reads the first token of its last occurrence. If
    this is empty, the head reads the last token of the chat."""
    steps: str = ""
    """For a process reward model: the token that ends a step. The head reads each occurrence in the
    last response. The tokenizer must not merge it with surrounding text."""
    step_offset: int = 0
    """If `steps` has several tokens: the index of the one to read, starting at 0."""
    lines: bool = False
    """Whether each line of a response is a step. Each line is tokenized separately, and the head
    reads the newline after it."""
    reduce: Literal["min", "product", "mean", "last"] = "min"
    """How the step rewards are combined into the chat's reward."""
    closing: str | int = ""
    """A text or a token id to append to every chat that does not already end with it. Token ids
    that a caller sends are not changed."""
    bos: Literal["tokenizer", "template"] = "tokenizer"
    """The default BOS policy; `template` gives the ids of `apply_chat_template(tokenize=True)`."""
    template: str = ""
    """A Jinja chat template that replaces the tokenizer's, which it can insert with `{% include
    'own' %}`. For a model that scores steps, this template writes the step endings."""

    @property
    def step_ending(self) -> str:
        """The text that a response must have after each step, or "" if it needs none."""
        return "" if self.template else self.steps.replace("▁", " ")

    @property
    def texts(self) -> tuple[str | int | bool, ...]:
        """The values of the fields that affect a chat's token ids, for comparing two heads."""
        return self.steps, self.step_offset, self.lines, self.closing, self.bos, self.template

    @property
    def description(self) -> str:
        """A short description of the head's layers and of the position that it reads."""
        kind, names = ("token logits", self.tokens) if self.tokens else ("layers", self.layers)
        weighted = f", weighted by {', '.join(self.gate.layers)}" if self.gate else ""
        step = " ".join(self.steps.split())  # Collapses newlines.
        at = f"token {self.at}" if isinstance(self.at, int) else self.at
        where = f"every {step}" if step else at or "the last token"
        where = "the end of every line" if self.lines else where
        return f"a custom head ({kind} {', '.join(names)}{weighted}, read at {where})"


LANGUAGE_HEADS = ("lm_head", "embed_out")
"""The tensor name prefixes of LM heads, which a reward model may contain without using them."""
LOGITS = "logits"
"""The name given to the LM head's selected rows, the only layer of a head with `tokens`."""


def is_tensor_of_head(head: Head, name: str) -> bool:
    """Return whether the tensor `name` belongs to `head`."""
    gate = head.gate
    gate_parts = (*gate.layers, *gate.norms, gate.scale) if gate else ()
    parts = (*head.layers, head.transform, head.normaliser, *gate_parts)
    return any(part and f"{name}.".startswith(f"{part}.") for part in parts)


@dataclass(frozen=True, slots=True)
class HeadPositions:
    """The token positions that a head reads in one chat, in ascending order.

    Attributes:
        outputs: The positions to which the head's layers are applied.
        gates: The position to which the gate is applied. Empty if the head has no gate.
    """

    outputs: npt.NDArray[np.int64]
    gates: npt.NDArray[np.int64]


class HeadReader:
    """Finds the token positions whose hidden states a custom reward head needs.

    Args:
        head: The head's description.
        tokenize: Returns the ids of a text or token in the description, such as `head.at`. If
            `head.at` has no ids, the last token is read.
    """

    def __init__(self, head: Head, tokenize: Callable[[str | int], Sequence[int]]) -> None:
        self.head = head
        self._step_ids = tokenize("\n" if head.lines else head.steps)
        self._at_ids = tokenize(head.at)
        self._gate_at_ids = tokenize(head.gate.at) if head.gate else ()

    def find_positions(self, ids: TokenIds, prompt_len: int = 0) -> HeadPositions:
        """Return the positions in `ids` that the head reads, ignoring steps in the prompt.

        Raises:
            InvalidInput: The chat lacks a token that the head reads.
        """
        gate = self.head.gate
        gates = self._find_last(ids, self._gate_at_ids, gate.at) if gate else np.zeros(0, np.int64)
        if not self._step_ids:
            return HeadPositions(self._find_last(ids, self._at_ids, self.head.at), gates)
        if self.head.lines and not prompt_len:
            raise InvalidInput(
                "this model scores each line of the response, and token ids or plain text do not "
                "mark where the response begins; send messages"
            )
        steps = (
            prompt_len + find_occurrences(ids[prompt_len:], self._step_ids) + self.head.step_offset
        )
        if not len(steps):
            ending = self.head.step_ending.strip()
            remedy = f"end each step with {ending!r}" if ending else "send messages, not token ids"
            raise InvalidInput(
                f"this model scores each step of the response, but no step was found; {remedy}"
            ).blame_sample(bool(ending))
        return HeadPositions(steps, gates)

    def prepare_encoding(self, encoding: Encoding) -> Encoding | InvalidInput:
        """Check that `encoding` has the tokens that the head reads, and limit its `prompt_len`.

        The prompt must end before the first such token, because the prefix cache stores keys and
        values but not the hidden states that the head needs.

        Returns:
            The adjusted encoding, or InvalidInput if a required token is missing.
        """
        try:
            places = self.find_positions(encoding.input_ids, encoding.prompt_len)
        except InvalidInput as error:
            if not encoding.truncated:
                return error
            return InvalidInput(
                f"{error.message}. The start of the conversation was truncated; increase max_tokens"
            ).blame_sample()
        first = int(min(*places.outputs[:1], *places.gates, encoding.prompt_len))
        return encoding if first == encoding.prompt_len else replace(encoding, prompt_len=first)

    def _find_last(
        self, ids: TokenIds, wanted: Sequence[int], text: str | int
    ) -> npt.NDArray[np.int64]:
        """Return the start of the last occurrence of `wanted`, or the last index if it is empty."""
        if not wanted:
            return np.array([len(ids) - 1])
        positions = find_occurrences(ids, wanted)
        if not len(positions):
            raise InvalidInput(
                f"this model's reward head reads the token {text!r}, which is not in the "
                "conversation; send messages, or include that token"
            )
        return positions[-1:]


def find_occurrences(ids: TokenIds, wanted: Sequence[int]) -> npt.NDArray[np.int64]:
    """Return the index of each occurrence of the sequence `wanted` in `ids`."""
    if len(ids) < len(wanted):
        return np.zeros(0, np.int64)
    windows = np.lib.stride_tricks.sliding_window_view(ids, len(wanted))
    return np.flatnonzero((windows == np.array(wanted)).all(1))


@dataclass(frozen=True, slots=True)
class HeadResult:
    """A head's result for one chat: the reward, the named objectives and the step rewards."""

    reward: float
    objectives: Mapping[str, float] = field(default_factory=dict)
    steps: tuple[float, ...] = ()

    @property
    def numbers(self) -> tuple[float, ...]:
        """All values of the result: the reward, then the objectives, then the step rewards."""
        return (self.reward, *self.objectives.values(), *self.steps)


def compute_head_result(
    head: Head,
    outputs_RK: Floats,
    weights_K: Floats,
    transform_KK: Floats | None,
    moments: tuple[float, float],
) -> HeadResult:
    """Compute one chat's reward, objectives and step rewards from a head's outputs.

    Args:
        head: The head's description.
        outputs_RK: The K outputs at each of the R positions that are read.
        weights_K: The weight of each output.
        transform_KK: The matrix `head.transform`, if there is one.
        moments: The mean and the standard deviation that normalize rewards.
    """
    weighted_RK = outputs_RK if transform_KK is None else outputs_RK @ transform_KK
    if head.output == "softmax":
        weighted_RK = np.exp(weighted_RK - np.logaddexp.reduce(weighted_RK, 1, keepdims=True))
    mean, deviation = moments
    rewards_R = ((weighted_RK * weights_K).sum(1) - mean) / deviation
    if head.output == "sigmoid":
        rewards_R = np.exp(-np.logaddexp(0, -rewards_R))
    steps = tuple(_round_to_float32(reward) for reward in rewards_R)
    named = zip(head.objectives, outputs_RK[-1], strict=bool(head.objectives))
    return HeadResult(
        _round_to_float32(STEP_REDUCERS[head.reduce](rewards_R)),
        {name: _round_to_float32(value) for name, value in named},
        steps if head.steps or head.lines else (),
    )


STEP_REDUCERS: Mapping[str, Callable[[Floats], Any]] = {
    "min": np.min,
    "product": np.prod,
    "mean": np.mean,
    "last": lambda rewards_R: rewards_R[-1],
}


def _round_to_float32(value: Any) -> float:
    """Round to float32, the precision of all rewards."""
    return float(np.float32(value))
