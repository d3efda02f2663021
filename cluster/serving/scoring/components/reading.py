"""Reads the text of a call's samples for rules and judges, with the reward model's converter."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from cluster.calls.options import CallOptions
from cluster.data.conversation import Reader
from cluster.data.converter import Converter
from cluster.data.results import catch_invalid
from cluster.data.sample import Sample
from cluster.encoding.policy import load_converter
from cluster.errors import RewardError
from cluster.rewards.plan import RewardPlan
from cluster.serving.scoring.served_encoder import ServedEncoder
from cluster.serving.scoring.waits import MODEL, waits
from cluster.serving.scoring.windows import is_small, run_in_window_thread


class SampleReader:
    """Stores a reading in each sample, which the model and the statistics then use too.

    If the model's converter is not available, the policy's reads the text. A sample that stays
    unread goes to `Rewards` as it was sent, which reads it or reports why it cannot.
    """

    def __init__(self, plan: RewardPlan, encoder: ServedEncoder, app: str) -> None:
        self._plan = plan
        self._encoder = encoder
        self._app = app

    async def read(
        self, samples: Sequence[Sample], uses_model: bool, options: CallOptions
    ) -> Converter | None:
        """Read the pairs and texts among `samples`, and return the converter, if one was used.

        Only samples that the model is to score anyway wait for its tokenizer.
        """
        texts = [sample for sample in samples if sample.has_text]
        converter = await self._find_converter(uses_model, options) if texts else None
        if converter and is_small(texts):
            _read_all(converter, texts)
        elif converter:
            await run_in_window_thread(partial(_read_all, converter, texts))
        return converter

    async def _find_converter(self, uses_model: bool, options: CallOptions) -> Converter | None:
        # Only the replicas reject an outdated encoder, and rules alone never reach them.
        encoder = self._encoder.get_cached(self._plan.policy) if self._plan.has_model else None
        if uses_model:
            with suppress(RewardError):
                patience_s = options.patience.get_seconds((self._app, MODEL))
                async with waits.watch([(self._app, MODEL)], patience_s):
                    encoder = await self._encoder.get(options.deadline)
        if encoder and encoder.converter:
            return encoder.converter
        with suppress(RewardError):
            if self._plan.policy:
                return await asyncio.to_thread(load_converter, self._plan.policy)
        return None


def _read_all(converter: Converter, samples: Sequence[Sample]) -> None:
    reader = Reader(vocab_size=None)
    for sample in samples:
        catch_invalid(converter.read, sample, reader)
