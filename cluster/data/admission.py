"""Admission of a call's samples: applies the limits, and measures the work of tokenizing them.

Nothing here validates or parses a sample. A prompt that is sent once with many responses counts
once per response, but is checked and measured only once. Media is replaced by its digests.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import numpy as np

from cluster.data.conversation import normalize_role
from cluster.data.images import ImageTable
from cluster.data.limits import LimitChecker
from cluster.data.media import contains_media
from cluster.data.sample import Sample
from cluster.errors import RewardError

MESSAGE_CHARS = 32
"""The estimated number of characters that a chat template adds around each message."""
_SCALARS = frozenset((int, float, bool, type(None)))

T = TypeVar("T")


class Size(NamedTuple):
    """The number of values (token ids, strings, lists and so on), and of characters in strings."""

    n_values: int
    n_chars: int


class _Turns(NamedTuple):
    """The assistant turns of a chat, and the characters of its prefixes and of all of it."""

    n: int
    prefix_chars: int
    whole_chars: int


class Admission:
    """Admits the samples of one call.

    Attributes:
        limits: Checks the limits.
        n_values: The number of values in the samples admitted so far.
        n_chars: The number of their characters.
    """

    def __init__(self, per_turn: bool = False) -> None:
        self._per_turn = per_turn
        self.limits = LimitChecker()
        self._measured: dict[tuple[int, object], tuple[Any, Any]] = {}
        self._images = ImageTable()
        self.n_values = self.n_chars = 0

    @property
    def n_media_bytes(self) -> int:
        """The size of the data URIs and other texts that digests have replaced so far."""
        return self._images.n_bytes

    def admit(self, conversation: Any, fields: Any = None) -> Sample | RewardError:
        """Return the measured sample, or the error if it or its `fields` exceed a limit.

        An error is returned unchanged, and so is a sample that was admitted before.
        """
        if error := self.limits.find_fields_error(fields):
            return error
        if isinstance(conversation, RewardError | Sample):
            return conversation
        sample = Sample.of(conversation, self._per_turn)
        if error := self.limits.find_error(sample):
            return error
        if contains_media(sample):
            sample = self._images.reduce(sample)
        parts = [*sample.body] if sample.form == "pair" else [sample.body]
        for part in parts + _list_options(sample):
            n_values, n_chars = self._measure(part)
            self.n_values += n_values
            self.n_chars += n_chars
            sample.size += n_values + n_chars
        if sample.per_turn:
            sample.size = max(sample.size, self.count_expanded_chars(sample))
        return sample

    def count_expanded_chars(self, sample: Sample) -> int:
        """Estimate the total characters in a sample's prefixes up to each assistant turn.

        The turns of a text are not known before it is read, so it counts once.
        """
        opening = sum(sum(self._measure(part)) for part in _list_options(sample))
        if sample.form == "pair":
            turns = self._find_turns(sample.body[0])
            whole = turns.whole_chars + sum(self._measure(sample.body[1]))
            return (turns.n + 1) * opening + turns.prefix_chars + whole
        turns = self._find_turns(sample.body)
        return max(turns.n * opening + turns.prefix_chars, opening + turns.whole_chars)

    def _measure(self, value: Any) -> Size:
        return Size(0, len(value)) if isinstance(value, str) else self._once(_measure, value)

    def _find_turns(self, messages: Any) -> _Turns:
        if not isinstance(messages, list | tuple):
            return _Turns(0, 0, sum(self._measure(messages)))
        return self._once(_find_turns, messages)

    def _once(self, measure: Callable[[Any], T], value: Any) -> T:
        key = id(value), measure
        if key not in self._measured:
            # Holding a reference to the value keeps its id from being reused.
            self._measured[key] = value, measure(value)
        result: T = self._measured[key][1]
        return result


def is_assistant(message: Any) -> bool:
    """Return whether an unvalidated message is an assistant turn."""
    if not isinstance(message, (dict, Mapping)):
        return False
    role = message.get("role", message.get("from"))
    return isinstance(role, str) and normalize_role(role) == "assistant"


def _list_options(sample: Sample) -> list[Any]:
    return [sample.options.tools, sample.options.template_kwargs] if sample.options else []


def _find_turns(messages: Sequence[Any]) -> _Turns:
    ends = [i + 1 for i, message in enumerate(messages) if is_assistant(message)]
    prefix_chars = whole_chars = 0
    for start, end in zip([0, *ends], [*ends, len(messages)], strict=True):
        prefix_chars += whole_chars
        whole_chars += MESSAGE_CHARS * (end - start) + _measure(messages[start:end]).n_chars
    return _Turns(len(ends), prefix_chars, whole_chars)


def _measure(value: Any) -> Size:
    n_values = n_chars = 0
    level = [value]
    while level:
        parents = level
        level = []
        for one in parents:
            if isinstance(one, str):
                n_chars += len(one)
            elif type(one) in _SCALARS:
                continue
            elif isinstance(one, (list, tuple)):
                level += one
            elif isinstance(one, (dict, Mapping)):
                level += one.values()
            elif isinstance(one, np.ndarray):
                n_values += one.size
        n_values += len(level)
    return Size(n_values, n_chars)
