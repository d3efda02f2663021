"""Messages between the processes of a service.

The results of a batch travel as one `BatchResult`, which stores them in flat arrays. Requests and
responses travel as stamped `bytes` (see `stamp.py`); Ray would serialize every array separately.
The suffix `_N` marks an array with one entry per item.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from cluster.calls.deadline import Deadline
from cluster.config import EngineConfig
from cluster.errors import RewardError
from cluster.serving.arithmetic import describe_arithmetic
from cluster.types import (
    SCORING_VERSION,
    EncodedBatch,
    Encoding,
    ModelInfo,
    Numerics,
    PromptCacheStats,
    Score,
    Step,
)

Floats = npt.NDArray[np.float64]


@dataclass(frozen=True)
class ScoreRequest:
    """A call to the batcher.

    Attributes:
        batch: The sequences to score.
        priority: Higher priorities are scored first.
        deadline: The time after which unscored items get DeadlineExceeded.
        wait: Whether to wait for capacity in a full queue, instead of raising Overloaded.
        job: The caller's Ray job. If that job finishes first, the call is cancelled.
        job_name: The caller's name for its training job. The autoscaler tells jobs apart by this
            name, or by `job` if it is empty.
        patience_s: Seconds without a result for any call, after which unscored items get
            DeadlineExceeded.
    """

    batch: EncodedBatch
    priority: int = 0
    deadline: Deadline | None = None
    wait: bool = False
    job: str | None = None
    job_name: str = ""
    patience_s: float | None = None


class NotBegun(Exception):
    """The replica did not start the batch and never will, so the batch can safely be resent."""


class Asleep(NotBegun):
    """The replica did not run the batch because it is asleep."""


class Loading(NotBegun):
    """The replica did not run the batch because it is loading a model, or is to be replaced."""


class Suspect(Loading):
    """The batch did run, after which the replica was found to be faulty."""


class Source(NamedTuple):
    """The model and numerics that produced a reward.

    Two rewards can be compared bit for bit only if all these fields are equal.

    Attributes:
        arithmetic: What decides the rounding (see `describe_arithmetic`), or "" if it is unknown.
        encoder: See `ModelInfo`.
        head_settings: See `ModelInfo`.
    """

    model: str
    revision: str
    numerics: Numerics
    arithmetic: str = ""
    encoder: str = ""
    head_settings: str = ""

    @classmethod
    def of(cls, info: ModelInfo, adapter: str = "") -> Source:
        """Return the source of a loaded model's rewards, or of those of one of its adapters."""
        return cls(*info.source(adapter), info.numerics, *_describe_setup(info, adapter))


def _describe_setup(info: ModelInfo, adapter: str) -> tuple[str, str, str]:
    """Return the fields of `Source` that a backend's scores need not have."""
    return describe_arithmetic(info, adapter), info.encoder, info.get_head_settings(adapter)


class Parts(NamedTuple):
    """A reward's breakdown, from a multi-objective model or a process reward model; see `Score`."""

    objectives: Mapping[str, float]
    steps: tuple[Step, ...]


class ItemResult(NamedTuple):
    """One scored item on its way from a replica to a caller.

    Attributes:
        load: A random id that changes whenever the replica's weights change. It is "" in the
            batcher's responses.
        parts: The reward's breakdown by objective or by reasoning step, or None for a model with a
            single output.
    """

    reward: float
    queue_s: float
    forward_s: float
    source: Source
    load: str = ""
    parts: Parts | None = None


@dataclass(frozen=True, slots=True)
class ServedModel:
    """The model that a replica serves, and the config from which clients load its tokenizer."""

    info: ModelInfo
    engine: EngineConfig


@dataclass(frozen=True)
class BatchResult:
    """The response to one `EncodedBatch`, in the same order.

    Attributes:
        rewards_N: The rewards, with NaN exactly for the items in `errors`.
        queue_s_N: Seconds in the queue.
        forward_s_N: Seconds of the forward pass.
        source_N: For each item, the index in `sources` of the model that scored it, or -1 for
            errors.
        load: A random id that changes whenever the replica's weights change. It is "" in the
            batcher's responses.
        wall_s: The device time of the whole batch, over all its forward passes.
        computed_tokens: The tokens that were computed, excluding prefix cache hits. It is 0 if the
            backend does not report it.
        parts: The reward's breakdown by objective or by reasoning step, by item index, for the
            items that have one.
        plan: The id of the service's composite reward config (`RewardPlan`), or "" if it has none.
        cache_use: The batch's hits and misses in the prefix cache, if the batcher is to count them.
        lacks_memory: Whether the replica had no memory even for its known-answer check.
    """

    rewards_N: Floats
    queue_s_N: Floats
    forward_s_N: Floats
    source_N: npt.NDArray[np.int32]
    sources: tuple[Source, ...]
    errors: Mapping[int, RewardError]
    load: str = ""
    wall_s: float = 0.0
    computed_tokens: int = 0
    parts: Mapping[int, Parts] = field(default_factory=dict)
    plan: str = ""
    cache_use: PromptCacheStats | None = None
    lacks_memory: bool = False

    @classmethod
    def from_items(cls, items: Sequence[ItemResult | RewardError], load: str = "") -> BatchResult:
        """Pack item results into arrays. Each error's item index becomes its position here."""
        n = len(items)
        rewards = np.full(n, np.nan)
        queue = np.zeros(n)
        forward = np.zeros(n)
        source_N = np.full(n, -1, np.int32)
        sources: dict[Source, int] = {}
        errors: dict[int, RewardError] = {}
        parts: dict[int, Parts] = {}
        for i, item in enumerate(items):
            if isinstance(item, RewardError):
                errors[i] = item.at(i)
            else:
                rewards[i], queue[i], forward[i], source, _, item_parts = item
                source_N[i] = sources.setdefault(source, len(sources))
                if item_parts is not None:
                    parts[i] = item_parts
        return cls(rewards, queue, forward, source_N, tuple(sources), errors, load, parts=parts)

    @classmethod
    def from_scores(
        cls, scores: Sequence[Score | RewardError], load: str = "", info: ModelInfo | None = None
    ) -> BatchResult:
        """Pack the scores and errors that a backend with the model `info` returned into arrays."""
        return cls.from_items([_to_item_result(score, info) for score in scores], load)

    def to_items(self) -> list[ItemResult | RewardError]:
        """Unpack the arrays into one result or error per item."""
        columns = zip(
            self.rewards_N.tolist(),
            self.queue_s_N.tolist(),
            self.forward_s_N.tolist(),
            self.source_N.tolist(),
            strict=True,
        )
        return [
            self.errors[i]
            if i in self.errors
            else ItemResult(
                reward, queue_s, forward_s, self.sources[source], self.load, self.parts.get(i)
            )
            for i, (reward, queue_s, forward_s, source) in enumerate(columns)
        ]

    def to_scores(self, encodings: Sequence[Encoding]) -> list[Score | RewardError]:
        """Build full scores from the results and the request's encodings."""
        return [
            item
            if isinstance(item, RewardError)
            else Score(
                item.reward,
                encoding.n_tokens,
                encoding.n_bos,
                encoding.truncated,
                item.queue_s,
                item.forward_s,
                item.source.model,
                item.source.revision,
                item.source.numerics,
                None,
                encoding.retemplated,
                *_count_leading_pads(item.parts or Parts({}, ()), encoding),
                scoring_version=SCORING_VERSION,
                encoder=item.source.encoder,
                head_settings=item.source.head_settings,
            )
            for encoding, item in zip(encodings, self.to_items(), strict=True)
        ]

    def __len__(self) -> int:
        return len(self.rewards_N)


def _count_leading_pads(parts: Parts, encoding: Encoding) -> Parts:
    """Make the steps' positions index the caller's ids, whose padding no replica has seen."""
    if not encoding.n_leading_pads:
        return parts
    steps = (replace(s, position=s.position + encoding.n_leading_pads) for s in parts.steps)
    return parts._replace(steps=tuple(steps))


def _to_item_result(score: Score | RewardError, info: ModelInfo | None) -> ItemResult | RewardError:
    if isinstance(score, RewardError):
        return score
    setup: tuple[str, ...] = ()
    if info:
        adapter = score.model.removeprefix(info.model).removeprefix(":")  # See `ModelInfo.source`.
        setup = _describe_setup(info, adapter)
    source = Source(score.model, score.revision, score.numerics, *setup)
    parts = Parts(score.objectives, score.steps) if score.objectives or score.steps else None
    return ItemResult(score.reward, score.queue_s, score.forward_s, source, parts=parts)
