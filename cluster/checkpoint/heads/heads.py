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

from cluster.config.loader import STRICT, Positive, Text
from cluster.errors import InvalidInput
from cluster.types import Encoding, TokenIds

HEAD_DESCRIPTION_FILE = "reward_head.json"
"""The file in a checkpoint's folder that describes its head."""
Activation = Literal["relu", "selu", "gelu", "silu", "tanh"]
Floats = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True, kw_only=True)
class Gate:
    """A gating network, as in ArmoRM, for a reward head with several outputs (objectives).

    For each chat, it computes the weights with which those outputs are summed into the reward.
    """

    __pydantic_config__: ClassVar[Any] = STRICT

    layers: tuple[Text, ...]
    """The gate's linear layers in order, by their names in the checkpoint without `.weight`."""
    activation: Activation = "relu"
    """The activation function between the gate's layers."""
    norms: tuple[Text, ...] = ()
    """The names of the gate's batch normalization layers, one after each activation."""
    at: str = ""
    """A text that marks where in the chat the gating network is applied. The network gets the
    hidden state of the text's first token. If the text occurs several times, the last occurrence
    counts. By default, the chat's last token is used."""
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
    """The dtype of the reward head's layers. `model` means the dtype of the model's weights."""
    quantiles: bool = False
    """Whether the last layer predicts several quantiles of each score instead of one value. The
    quantiles of a score are then averaged."""
    spreads: bool = False
    """Whether the last layer predicts each score as a pair of a mean and its uncertainty. Only the
    means are used."""
    objectives: tuple[Text, ...] = ()
    """A name for each of the head's outputs. Every score reports the outputs under these names."""
    transform: str = ""
    """The tensor name of an optional square matrix in the checkpoint. The reward head's outputs are
    multiplied by this matrix first, and then weighted and summed into the reward."""
    weights: tuple[float, ...] = ()
    """The weights with which the head's outputs are summed into the reward. Leave this empty if the
    head has only one output, or if a gating network (`gate`) computes the weights."""
    gate: Gate | None = None
    """A gating network that computes the outputs' weights for each chat, instead of `weights`."""
    normaliser: str = ""
    """The name prefix of the checkpoint's tensors `.mean` and `.var`, which hold the mean and
    variance of the rewards in training."""
    normalise: Literal["no", "scale", "shift-and-scale"] = "no"
    """How to apply `normaliser`. `scale` divides each reward by the standard deviation, and
    `shift-and-scale` subtracts the mean first."""
    mean: float = 0.0
    """A constant that is subtracted from each reward. It is ignored if `normalise` is set, which
    uses statistics from the checkpoint instead."""
    deviation: Positive = 1.0
    """A constant by which each reward is divided, after `mean` is subtracted. It is ignored if
    `normalise` is set, which uses statistics from the checkpoint instead."""
    output: Literal["raw", "sigmoid", "softmax"] = "raw"
    """How the head's outputs become the reward. `raw` takes their weighted sum. `sigmoid` takes the
    sigmoid of that sum; with the weights -1 and 1, this equals the softmax probability of the
    second output. `softmax` turns the outputs into probabilities before the weighted sum."""
    at: str | int = ""
    """A text or a token id that marks where in the chat the reward head is applied. The head gets
    the hidden state of the marker's first token. If the marker occurs several times, the last
    occurrence counts. By default, the chat's last token is used."""
    steps: str = ""
    """For a process reward model: the separator token that ends each reasoning step. The head gives
    a reward at each separator in the last response. The tokenizer must not merge the separator with
    surrounding text."""
    step_offset: int = 0
    """For a process reward model whose step separator (`steps`) is several tokens long: which of
    those tokens the head is applied to, counted from 0."""
    lines: bool = False
    """For a process reward model: whether each line of a response is a reasoning step. Each line is
    then tokenized separately, and gets its reward at the newline that ends it."""
    reduce: Literal["min", "product", "mean", "last"] = "min"
    """How the step rewards are combined into the chat's reward."""
    closing: str | int = ""
    """A text or a token id that the model expects at the end of a chat. It is appended if it is
    missing, except to chats that a caller sends as token ids."""
    bos: Literal["tokenizer", "template", "both"] = "tokenizer"
    """How a chat gets its BOS tokens. `template` uses exactly the ids of
    `apply_chat_template(tokenize=True)`. `both` keeps the template's BOS and adds the tokenizer's,
    even if that gives two. `tokenizer` leaves the choice to the `engine.bos` setting. Any
    non-default value of `engine.bos` overrides this field."""
    template: str = ""
    """A Jinja chat template to use instead of the tokenizer's. Write `{% include 'own' %}` in it to
    insert the tokenizer's template. If `steps` is set too, this template must write that separator
    after each reasoning step."""
    optional_tokens: bool = False
    """Whether entries of `tokens` and `objectives` that the vocabulary lacks are left out."""
    reference_end: str = ""
    """For a model that compares the response with a reference: the token that ends the reference.
    An input without it is rejected."""

    @property
    def step_ending(self) -> str:
        """The separator that a response must have after each reasoning step.

        It is "" if the head has no step separator, or if the head's own chat template adds it.
        """
        return "" if self.template else self.steps.replace("▁", " ")

    @property
    def texts(self) -> tuple[str | int | bool, ...]:
        """The head's settings that affect tokenization, to compare with another head's."""
        return self.steps, self.step_offset, self.lines, self.closing, self.bos, self.template

    @property
    def description(self) -> str:
        """A short description of the head's layers and of the position that it reads."""
        kind, names = (
            ("token logits", tuple(self.tokens)) if self.tokens else ("layers", self.layers)
        )
        names = ("of common labels",) if self.optional_tokens else names
        weighted = f", weighted by {', '.join(self.gate.layers)}" if self.gate else ""
        step = " ".join(self.steps.split())  # Collapses newlines.
        at = f"token {self.at}" if isinstance(self.at, int) else self.at
        where = f"every {step}" if step else at or "the last token"
        where = "the end of every line" if self.lines else where
        return f"a custom head ({kind} {', '.join(names)}{weighted}, read at {where})"


LANGUAGE_HEADS = ("lm_head", "embed_out")
"""The tensor name prefixes of LM heads, which a reward model may contain without using them."""
LOGITS = "logits"
"""The name of the only layer of a reward head that sums token logits, such as Yes minus No (see
`Head.tokens`). The layer consists of the LM head's rows for those tokens."""


def is_tensor_of_head(head: Head, name: str) -> bool:
    """Return whether the tensor `name` belongs to `head`."""
    gate = head.gate
    gate_parts = (*gate.layers, *gate.norms, gate.scale) if gate else ()
    parts = (*head.layers, head.transform, head.normaliser, *gate_parts)
    return any(part and f"{name}.".startswith(f"{part}.") for part in parts)


@dataclass(frozen=True, slots=True)
class HeadPositions:
    """The token positions in one chat whose hidden states a reward head needs, in order.

    Attributes:
        outputs: The positions to which the head's layers are applied.
        gates: The position to which the gating network, which weights the head's outputs, is
            applied. Empty if the head has none.
    """

    outputs: npt.NDArray[np.int64]
    gates: npt.NDArray[np.int64]


class HeadReader:
    """Finds the token positions whose hidden states a custom reward head needs.

    Args:
        head: The head's description.
        tokenize: Converts the head's position markers, such as `head.at`, to token ids. If it
            returns no ids for `head.at`, the head is applied to the chat's last token.
    """

    def __init__(self, head: Head, tokenize: Callable[[str | int], Sequence[int]]) -> None:
        self.head = head
        self._step_ids = tokenize("\n" if head.lines else head.steps)
        self._at_ids = tokenize(head.at)
        self._gate_at_ids = tokenize(head.gate.at) if head.gate else ()

    def find_positions(self, ids: TokenIds, prompt_len: int = 0) -> HeadPositions:
        """Return the positions in `ids` whose hidden states the reward head needs.

        For a process reward model, only reasoning steps after the first `prompt_len` ids count.

        Raises:
            InvalidInput: The chat lacks a token at which the head must be applied.
        """
        gate = self.head.gate
        gates = self._find_last(ids, self._gate_at_ids, gate.at) if gate else np.zeros(0, np.int64)
        if not self._step_ids:
            return HeadPositions(self._find_last(ids, self._at_ids, self.head.at), gates)
        if self.head.lines and not prompt_len:
            raise InvalidInput(
                "this model scores each line of the response, and token ids or plain text do not "
                "mark where the response begins; send messages (a list of roles and contents)"
            )
        steps = (
            prompt_len + find_occurrences(ids[prompt_len:], self._step_ids) + self.head.step_offset
        )
        if not len(steps):
            ending = self.head.step_ending.strip()
            remedy = f"end each step with {ending!r}" if ending else "send messages, not token ids"
            raise InvalidInput(
                "this process reward model scores each reasoning step of the response, but no step "
                f"separator was found; {remedy}"
            ).blame_sample(bool(ending))
        return HeadPositions(steps, gates)

    def prepare_encoding(self, encoding: Encoding) -> Encoding | InvalidInput:
        """Check that `encoding` has the tokens at which the reward head is applied.

        The head needs the hidden states of those tokens, which the prefix cache does not store.
        Only the first `prompt_len` ids may come from the cache, so `prompt_len` is lowered to end
        before those tokens.

        Returns:
            The adjusted encoding, or InvalidInput if a required token is missing.
        """
        try:
            places = self.find_positions(encoding.input_ids, encoding.prompt_len)
        except InvalidInput as error:
            if not encoding.truncated:
                return error
            return InvalidInput(
                f"{error.message}. The required token may have been cut off, because the start of "
                "the conversation was truncated; increase max_tokens"
            ).blame_sample()
        first = int(min(*places.outputs[:1], *places.gates, encoding.prompt_len))
        return encoding if first == encoding.prompt_len else replace(encoding, prompt_len=first)

    def _find_last(
        self, ids: TokenIds, wanted: Sequence[int], text: str | int
    ) -> npt.NDArray[np.int64]:
        """Return the index at which the token sequence `wanted` last occurs in `ids`.

        An empty `wanted` gives the index of the last token. `text` names `wanted` in the error that
        is raised if it does not occur.
        """
        if not wanted:
            return np.array([len(ids) - 1])
        positions = find_occurrences(ids, wanted)
        if not len(positions):
            raise InvalidInput(
                f"this model's reward head reads the token {text!r}, which is not in the "
                "conversation; send messages so that the chat template is applied, or include that "
                "token in your text or token ids"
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
    """A custom reward head's result for one chat.

    `objectives` has the named outputs of a multi-objective head, such as helpfulness. `steps` has a
    process reward model's reward for each reasoning step. Both are empty for other heads.
    """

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
        outputs_RK: The K outputs at each of the R token positions that the head scores.
        weights_K: The weight of each output.
        transform_KK: An optional matrix that multiplies the outputs before they are weighted.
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
