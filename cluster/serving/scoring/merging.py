"""Merges the small calls of a client actor or Ingress, so that they share its Ray calls."""

from __future__ import annotations

from functools import partial
from typing import Any

from cluster.data.results import valid_items
from cluster.data.transforms import add_transformed_rewards, parse_transforms
from cluster.serving.call_merger import MAX_CALL_ITEMS, CallMerger, MergedCalls, Results
from cluster.serving.calls import CallOptions
from cluster.serving.scoring.call import ScoringCall
from cluster.serving.scoring.composite import CompositeScorer

MAX_CALL_CHARS = 250_000
"""A larger call is not merged, because the others would wait while it is tokenized."""


class MergingScorer:
    """Scores each call as `CompositeScorer.score` does."""

    def __init__(self, scorer: CompositeScorer) -> None:
        self._scorer = scorer
        self._merger = CallMerger(self._score_alone, self._score_merged, _is_small)

    async def score(self, call: ScoringCall) -> Results:
        """Merge a call whose samples arrive together. Those of another are scored as they come."""
        if len(call.items) <= MAX_CALL_ITEMS and await call.receive_first():
            return await self._merger.score(call.items, call.options)
        return await self._scorer.score(call)

    async def _score_alone(self, items: list[Any], options: CallOptions) -> Results:
        return await self._scorer.score(ScoringCall.of(items, options))

    async def _score_merged(self, calls: MergedCalls) -> None:
        deliver = partial(calls.deliver, finish=_transform)
        await self._scorer.score_each(ScoringCall.of(calls.items, calls.options), deliver)


def _is_small(items: list[Any], options: CallOptions) -> bool:
    return sum(sample.size for sample in valid_items(items)) <= MAX_CALL_CHARS


def _transform(items: list[Any], results: Results, options: CallOptions) -> Results:
    steps = parse_transforms(options.transforms)
    return add_transformed_rewards(items, results, steps, options.groups)
