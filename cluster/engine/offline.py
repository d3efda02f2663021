"""Offline scorer: scores conversations in this process, without Ray."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from threading import Lock
from typing import Any

from cluster.config import EngineConfig
from cluster.data.conversation import as_list
from cluster.data.images import ImageEncoder
from cluster.data.media import contains_media, find_media, list_images, map_media
from cluster.data.placeholders import find_lost_media
from cluster.data.results import catch_invalid, require_reward, valid_items, with_errors
from cluster.data.sample import Sample
from cluster.data.turns import EncodedTurns, encode_samples
from cluster.engine.batch.budget import FORWARDS_PER_STEP
from cluster.engine.engine import Engine
from cluster.errors import RewardError
from cluster.types import Conversation, Encoding, ModelInfo, Score

_Encoded = Encoding | EncodedTurns | RewardError


class OfflineScorer:
    """Scores conversations in this process, without Ray. It is thread-safe.

    A conversation that cannot be scored gets an error as its result and does not affect the others.

    Attributes:
        on_tokens: A progress callback that receives the number of tokens just scored.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._lock = Lock()
        self._step_tokens = FORWARDS_PER_STEP * engine.config.token_budget
        self.on_tokens: Callable[[int], object] = lambda _: None

    @classmethod
    def load(cls, config: EngineConfig) -> OfflineScorer:
        """Load a model and return a scorer for it.

        Args:
            config: The model to load and its settings.

        Raises:
            ModelRefused: The checkpoint cannot be scored correctly.
            ConfigError: The settings are invalid.
        """
        return cls(Engine.load(config, is_offline=True))

    @property
    def info(self) -> ModelInfo:
        """A description of the loaded model."""
        return self._engine.info

    def encode(self, conversations: Sequence[Conversation]) -> list[Encoding | RewardError]:
        """Tokenize conversations, and return an `Encoding` or an error for each, in order."""
        items = as_list(conversations)
        loaded = self._load_images(items)
        return with_errors(loaded, self._engine.encoder.encode_all(valid_items(loaded)))

    def score(
        self, conversations: Sequence[Conversation], adapter: str = "", per_turn: bool = False
    ) -> list[Score | RewardError]:
        """Score conversations.

        Args:
            conversations: Lists of messages, `(prompt, response)` pairs, `ChatWithTools`, templated
                texts or token ids.
            adapter: The name of the LoRA adapter to use. The default is the base model.
            per_turn: Also return the reward after each assistant turn, in `Score.turn_rewards`.
                Token ids and text that cannot be read back into messages have no turns.

        Returns:
            A `Score` or a `RewardError` for each conversation, in order.
        """
        encoder = self._engine.encoder
        samples = [Sample.of(item, per_turn) for item in as_list(conversations)]
        loaded = self._load_images(samples)
        if not per_turn:
            encoded = encode_samples(encoder, valid_items(loaded), adapter)
            return self._score_items(with_errors(loaded, encoded))
        # Expanded lazily, because the prefixes of all conversations may not fit in memory.
        expanded = (encode_samples(encoder, [one], adapter)[0] for one in valid_items(loaded))
        return with_errors(loaded, self._score_items(expanded))

    def _load_images(self, items: list[Any]) -> list[Any]:
        """Convert the caller's images to data URIs, as a client does, if the model sees them."""
        sees_images = self._engine.encoder.images is not None
        encoder = ImageEncoder()

        def load(item: Any) -> Any:
            sample = Sample.of(item)
            if error := find_lost_media(sample, sees_images):
                raise error
            if not (sees_images and contains_media(sample)):
                return item
            uris = iter(encoder.encode(list_images(each for _, each in find_media(sample))))
            loaded = map_media(sample, lambda key, each: next(uris) if key == "images" else each)
            return Sample.of(loaded, sample.per_turn)

        return [catch_invalid(load, item) for item in items]

    def score_encoded(
        self, encodings: Sequence[Encoding | RewardError], any_head: bool = False
    ) -> list[Score | RewardError]:
        """Score conversations that `encode` has already tokenized.

        Args:
            encodings: The result of `encode`, including any errors.
            any_head: Also return the scores of `head: judge`. Only their `objectives`, the logits
                of the labels, have a meaning.

        Returns:
            A `Score` or a `RewardError` for each item, in order. Errors in `encodings` are passed
            through.
        """
        return self._score_items(encodings, any_head)

    def _score_items(
        self, items: Iterable[_Encoded], any_head: bool = False
    ) -> list[Score | RewardError]:
        results: list[Score | RewardError] = []
        for step, n_tokens in self._split_into_steps(items):
            encodings = [encoding for item in step for encoding in _list_encodings(item)]
            with self._lock:
                scores = iter(self._engine.score(encodings) if encodings else ())
            for item in step:
                if isinstance(item, EncodedTurns):
                    results.append(item.combine(list(islice(scores, len(item.encodings)))))
                else:
                    results.append(next(scores) if isinstance(item, Encoding) else item)
            if n_tokens:
                self.on_tokens(n_tokens)
        results = results if any_head else [*map(require_reward, results)]
        return [r.at(i) if isinstance(r, RewardError) else r for i, r in enumerate(results)]

    def _split_into_steps(self, items: Iterable[_Encoded]) -> Iterator[tuple[list[_Encoded], int]]:
        """Yield `items` in groups, each with its token count, so that progress can be reported.

        A group ends once it has `FORWARDS_PER_STEP` times `token_budget` tokens. The order is kept,
        because neighbouring items tend to share a prefix.
        """
        step: list[_Encoded] = []
        n_tokens = 0
        for item in items:
            step.append(item)
            n_tokens += 0 if isinstance(item, RewardError) else item.n_tokens
            if n_tokens >= self._step_tokens:
                yield step, n_tokens
                step = []
                n_tokens = 0
        if step:
            yield step, n_tokens


def _list_encodings(item: _Encoded) -> Sequence[Encoding]:
    if isinstance(item, RewardError):
        return ()
    return (item,) if isinstance(item, Encoding) else item.encodings
