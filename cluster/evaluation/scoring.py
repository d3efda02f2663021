"""Scoring of benchmark rows in windows: rows become items, and items become verdicts."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from cluster.data.jsonl import BrokenRow
from cluster.data.results import Scorer, call_groups, raise_retryable
from cluster.errors import InvalidInput, RewardError
from cluster.evaluation.sources import SourcedRow
from cluster.evaluation.suite import Item, Judged, LeftOut, Refusal, Suite, Verdict
from cluster.types import Score

WINDOW = 256
"""Conversations per scorer call. A killed run loses the rewards of at most this many rows."""

Asked = Item | LeftOut | Refusal


def items(rows: Iterable[SourcedRow], suite: Suite) -> Iterator[Asked]:
    """Yield each row as an item of the suite, or the reason why it is not one."""
    for sourced in rows:
        row = sourced.row
        try:
            if isinstance(row, BrokenRow):
                raise InvalidInput(row.reason)
            yield suite.item(sourced, row)
        except RewardError as error:
            yield Refusal(sourced.source, row.number, error)


def judge(asked: Iterable[Asked], score: Scorer, window: int = WINDOW) -> Iterator[list[Verdict]]:
    """Yield the verdicts in windows of about `window` conversations, with one `score` call each."""
    waiting: list[Asked] = []
    size = 0
    for one in asked:
        waiting.append(one)
        size += len(one.candidates) if isinstance(one, Item) else 0
        if size >= window or len(waiting) >= window:
            yield _judge_window(waiting, score)
            waiting, size = [], 0
    if waiting:
        yield _judge_window(waiting, score)


def _judge_window(waiting: Sequence[Asked], score: Scorer) -> list[Verdict]:
    conversations = [
        [candidate.conversation for candidate in one.candidates] if isinstance(one, Item) else []
        for one in waiting
    ]
    results_by_row = call_groups(conversations, score)
    return [
        _verdict(one, results) if isinstance(one, Item) else one
        for one, results in zip(waiting, results_by_row, strict=True)
    ]


def _verdict(item: Item, results: Sequence[Score | RewardError]) -> Judged | Refusal:
    raise_retryable(results)
    scores: list[Score] = []
    for candidate, result in zip(item.candidates, results, strict=True):
        if isinstance(result, Score):
            scores.append(result)
            continue
        error = type(result)(f"{candidate.field}: {result.message}")
        return Refusal(item.source, item.number, error)
    return Judged(
        item, tuple(score.reward for score in scores), any(score.truncated for score in scores)
    )
