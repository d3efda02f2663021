"""Warns a caller once if its token ids look padded and that padding was scored.

A client has no tokenizer, so padding is a run of one id at either end. The number of scored tokens
shows whether the encoder removed a final run.
"""

from __future__ import annotations

import warnings
from collections.abc import Generator, Iterable, Sequence
from contextlib import closing
from typing import Any, TypeVar

from cluster.data.sample import Sample
from cluster.types import Encoding, Score

R = TypeVar("R")
_MIN_LEADING = 3
"""A chat may begin with two BOS tokens."""
_MIN_TRAILING = 8
"""A response that was cut off may end with the zeros of 1000000."""


class PaddingCheck:
    """Reports the first padded conversation of each job."""

    def __init__(self) -> None:
        self._warned_jobs: set[str] = set()

    def find(self, conversations: Iterable[Any], results: Iterable[Any], job: str = "") -> str:
        """Return the warning, or "" if there is no padding or `job` has had its warning."""
        if job in self._warned_jobs:
            return ""
        for conversation, result in zip(conversations, results, strict=False):
            if padding := _describe_padding(conversation, result):
                self._warned_jobs.add(job)
                return (
                    f"Token ids {padding}, which looks like padding. There is no attention mask, "
                    "so padding is scored and changes the reward. Remove it with "
                    "ids[mask.bool()].tolist()."
                )
        return ""

    def warn(self, conversations: Iterable[Any], results: Iterable[Any]) -> None:
        """Issue the warning in this process."""
        if warning := self.find(conversations, results):
            warnings.warn(warning, stacklevel=3)

    def watch(
        self, conversations: Sequence[Any], stream: Generator[tuple[int, R], None, None]
    ) -> Generator[tuple[int, R], None, None]:
        """Yield the results of `stream`, and check each."""
        with closing(stream):
            for i, result in stream:
                self.warn([conversations[i]], [result])
                yield i, result


def _describe_padding(conversation: Any, result: Any) -> str:
    sample = Sample.of(conversation)
    if sample.form != "ids" or not isinstance(result, Score | Encoding) or not result.n_tokens:
        return ""
    ids = sample.body
    if len(set(ids[:_MIN_LEADING])) == 1 and len(set(ids)) > 1:
        return f"begin with a run of id {ids[0]}"
    start = max(0, result.n_tokens - _MIN_TRAILING)
    scored_end = ids[start : result.n_tokens]
    if set(scored_end) == {ids[-1]} and len(set(ids)) > 1:
        return f"end with a run of id {ids[-1]}"
    return ""
