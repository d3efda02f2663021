"""What `BatchScorer` and the engine need from any kind of forward pass.

Shape legend: N chats, R tokens that a custom head reads, G tokens that its gate reads, K outputs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from torch import Tensor

from cluster.checkpoint.heads.heads import HeadPositions
from cluster.config import EngineConfig
from cluster.engine.batch.budget import resolve_forward_tokens
from cluster.engine.batch.packing import Batch
from cluster.engine.forward.prefix_cache import CachedForward
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.types import ForwardPath


class Forward(ABC):
    """One way to run a model. Several may share a `LoadedModel`, and take turns."""

    model: LoadedModel

    @property
    @abstractmethod
    def path(self) -> ForwardPath:
        """How a batch runs, for `ModelInfo.forward`."""

    @abstractmethod
    def describe(self) -> str:
        """Return the text of `ModelInfo.execution_plan`."""

    @property
    def shares_prefixes(self) -> bool:
        """Whether a batch may share prefixes among its chats, and take them from the cache."""
        return False

    def count_batch_tokens(self, config: EngineConfig) -> int:
        """Return the most computed tokens of a batch. With 0, each chat is a batch of its own."""
        return resolve_forward_tokens(config, self.model.device)

    @abstractmethod
    def compute_rewards(self, batch: Batch, cache: CachedForward | None = None) -> Tensor:
        """Launch `batch`, and return its float32 rewards [N] on the model's device.

        Args:
            cache: The batch's access to the prefix cache, from `PrefixCache.use`.
        """

    def compute_logits(self, batch: Batch) -> Sequence[Tensor]:
        """Return the outputs [K] of each chat before any activation, if the head is not custom."""
        return self.compute_rewards(batch)[:, None].unbind()

    def compute_head_outputs(
        self, batch: Batch, places_N: Sequence[HeadPositions], cache: CachedForward | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return the raw outputs [R, K] of a decoder's custom head, and those [G, K] of its gate.

        `places_N` holds, for each chat, the token positions whose hidden states the head reads.
        The outputs have a row for each of them, in order.
        """
        raise NotImplementedError(f"{type(self).__name__} runs no custom head")

    def release_graphs(self) -> None:  # noqa: B027
        """Free any CUDA graphs, before the weights move."""
