"""Plans and scores the batches of one model or adapter, for `Engine.score`.

A reward that is NaN or infinite becomes an error for that conversation. A batch that runs out of
memory is split and retried. On a GPU, the host plans and launches a batch while the one before it
runs; see `pipeline.py`.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from cluster import progress
from cluster.checkpoint.heads.heads import HeadPositions, HeadReader, HeadResult
from cluster.config import EngineConfig
from cluster.data.results import valid_items, with_errors
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.batch.packing import NO_SHARING, Batch, group_by_token_budget, pack
from cluster.engine.device.memory_errors import make_memory_error
from cluster.engine.device.memory_limit import MemoryLimit
from cluster.engine.device.out_of_memory import run_if_it_fits
from cluster.engine.device.transfers import Download
from cluster.engine.forward.interface import Forward
from cluster.engine.forward.pipeline import Pipeline, Results, RunningBatch
from cluster.engine.forward.prefix_cache import PrefixCache
from cluster.engine.forward.tower import BadImages, Tower
from cluster.errors import NotFinite, RewardError
from cluster.types import SCORING_VERSION, Encoding, ModelInfo, Score, Step

log = logging.getLogger(__name__)


@dataclass(slots=True)
class BatchScorer:
    """Scores with an engine's current state, so the engine creates one for each use.

    Attributes:
        info: The model's description, from which each score takes its revision.
        tower: The vision tower, with `engine.images`.
        longest_scored: The most tokens of any conversation that has fitted into memory.
    """

    forward: Forward
    encoder: ChatEncoder
    config: EngineConfig
    info: ModelInfo
    prefix_cache: PrefixCache
    pipeline: Pipeline
    head_reader: HeadReader | None
    longest_scored: int
    tower: Tower | None = None

    def start(self, encodings: Sequence[Encoding]) -> Callable[[], Results]:
        """Launch all batches of `encodings`, and return a function that collects their results.

        A custom head may read its reward at a particular token, such as a step separator. A
        conversation without that token gets an error.
        """
        if self.head_reader is None:
            return self._start_batches(encodings)
        readable = [self.head_reader.prepare_encoding(encoding) for encoding in encodings]
        collect = self._start_batches(valid_items(readable))
        return lambda: with_errors(readable, collect())

    def compute_raw_outputs(self, encodings: Sequence[Encoding]) -> list[float]:
        """Return all outputs of the head before any activation, without using the prefix cache."""
        if self.head_reader is not None:
            encodings = valid_items(list(map(self.head_reader.prepare_encoding, encodings)))
        uncached = replace(self, prefix_cache=PrefixCache(0))
        outputs: dict[int, list[float]] = {}
        for indices in uncached.plan_batches(encodings):
            rows = uncached._run_raw_batch([encodings[i] for i in indices])
            outputs.update(zip(indices, rows, strict=True))
        return [output for i in range(len(encodings)) for output in outputs[i]]

    @torch.inference_mode()
    def _run_raw_batch(self, encodings: Sequence[Encoding]) -> list[list[float]]:
        batch = self.pack_batch(encodings)
        if self.head_reader is None:
            return [logits_K.tolist() for logits_K in self.forward.compute_logits(batch)]
        places = self._find_places(encodings)
        download = Download(*self.forward.compute_head_outputs(batch, places))
        return [
            outputs_RK.flatten().tolist() + gate_GK.flatten().tolist()
            for outputs_RK, gate_GK in _split_head_outputs(download, places)
        ]

    def _start_batches(self, encodings: Sequence[Encoding]) -> Callable[[], Results]:
        started = [
            (indices, self._start_batch([encodings[i] for i in indices]))
            for indices in self.plan_batches(encodings)
        ]

        def collect() -> Results:
            results: dict[int, Score | RewardError] = {}
            for indices, collect_batch in started:
                results.update(zip(indices, collect_batch(), strict=True))
            return [results[i] for i in range(len(encodings))]

        return collect

    def plan_batches(self, encodings: Sequence[Encoding]) -> Iterator[list[int]]:
        """Divide `encodings` into batches within the token budget, and yield each one's indices.

        Launch each batch before requesting the next, so that later batches can reuse the prefixes
        that earlier ones added to the prefix cache.
        """
        budget = self.forward.count_batch_tokens(self.config)
        return group_by_token_budget(
            encodings,
            self.config.numerics,
            budget,
            self._min_shared_tokens,
            self._count_cached_tokens,
            lambda: self.pack_batch(encodings).n_unique_tokens <= budget,
        )

    def pack_batch(self, encodings: Sequence[Encoding]) -> Batch:
        """Pack `encodings` into one batch. Prefixes in the prefix cache will not be recomputed."""
        cached = [self._count_cached_tokens(encoding) for encoding in encodings]
        return pack(encodings, self.config.numerics, self._min_shared_tokens, cached)

    @property
    def _min_shared_tokens(self) -> int:
        return self.config.min_shared_tokens if self.forward.shares_prefixes else NO_SHARING

    def _count_cached_tokens(self, encoding: Encoding) -> int:
        """Return how many leading tokens of `encoding` can come from the prefix cache.

        The cache holds no hidden states, so every token that the head reads must be computed.
        """
        n_cached = self.prefix_cache.match(encoding.input_ids[:-1])
        if n_cached and self.head_reader is not None:
            places = self.head_reader.find_positions(encoding.input_ids, encoding.prompt_len)
            n_cached = int(min(n_cached, *places.outputs[:1], *places.gates))
        return n_cached if n_cached >= self._min_shared_tokens else 0

    def _start_batch(self, encodings: list[Encoding], store: bool = True) -> Callable[[], Results]:
        """Launch one batch, and return a function that collects its results.

        Args:
            store: Whether to add the batch's keys and values to the prefix cache.
        """
        self.pipeline.drain(n_left=1)
        try:
            if running := run_if_it_fits(self._launch, encodings, store):
                return self._queue(running, encodings, store)
            return self._start_with_less_memory(encodings, store)
        except BadImages as bad:
            checked = [bad.find_error(encoding) or encoding for encoding in encodings]
        others = valid_items(checked)
        collect = self._start_batch(others, store) if others else list
        return lambda: with_errors(checked, collect())

    def _queue(
        self, running: RunningBatch, encodings: list[Encoding], store: bool
    ) -> Callable[[], Results]:
        self.longest_scored = max([self.longest_scored, *(e.n_tokens for e in encodings)])
        self.pipeline.add(running, partial(self._finish, running, encodings, store))
        return partial(self.pipeline.collect, running.results)

    def _start_with_less_memory(
        self, encodings: list[Encoding], store: bool
    ) -> Callable[[], Results]:
        """Launch a batch that ran out of memory: first without the prefix cache, then in halves."""
        if store and self.prefix_cache.max_bytes:
            is_ordinary = self.pack_batch(encodings).n_unique_tokens <= self.config.token_budget
            self.prefix_cache.clear()
            torch.cuda.empty_cache()
            MemoryLimit(self.config, self.forward.model.device).hold()
            if running := run_if_it_fits(self._launch, encodings, False):
                if is_ordinary:  # The next batch would not fit either.
                    self._shrink_cache()
                return self._queue(running, encodings, False)
        if len(encodings) == 1:
            error = make_memory_error(encodings[0].n_tokens, self.longest_scored)
            # Under a limit, the longest chat has fit at load.
            is_limited = MemoryLimit(self.config, self.forward.model.device).n_bytes
            return lambda: [error.blame_sample(False) if is_limited else error]
        middle = len(encodings) // 2
        halves = [
            self._start_batch(half, False) for half in (encodings[:middle], encodings[middle:])
        ]
        return lambda: [result for collect in halves for result in collect()]

    def _shrink_cache(self) -> None:
        self.prefix_cache.shrink()
        log.warning(
            "A batch ran out of memory but fit after the prefix cache was cleared, so the cache is "
            "reduced to %s for a while. If this happens often, lower prompt_cache_mib or "
            "gpu_memory_utilization.",
            progress.format_bytes(self.prefix_cache.max_bytes),
        )

    def _launch(self, encodings: list[Encoding], store: bool) -> RunningBatch:
        batch = self.pack_batch(encodings)
        launched_at = time.perf_counter()
        batch = self._attach_images(batch, encodings)
        with self.prefix_cache.use(batch, encodings, store) as cache:
            if self.head_reader is None:
                with torch.inference_mode():
                    download = Download(self.forward.compute_rewards(batch, cache))
                read = partial(_read_rewards, download)
            else:
                places = self._find_places(encodings)
                with torch.inference_mode():
                    download = Download(*self.forward.compute_head_outputs(batch, places, cache))
                read = partial(self._read_custom_head, download, places)
        return RunningBatch(cache.serial, download, read, launched_at)

    def _finish(self, running: RunningBatch, encodings: list[Encoding], store: bool) -> Results:
        """Return a batch's results. A conversation whose result is not finite runs again alone."""
        if running.is_void:
            return self._start_batch(encodings, store)()
        is_sound = False
        try:
            readings = running.read()
            is_sound = all(map(_is_finite, readings))
        finally:
            # Attention multiplies masked values by zero, so a NaN or an infinity also reaches
            # earlier tokens, which other conversations may share.
            if not is_sound:
                self.prefix_cache.retract(running.serial)
                self.pipeline.void_after(running.serial)
        forward_s = self.pipeline.measure_s(running)
        results: Results = []
        for encoding, reading in zip(encodings, readings, strict=True):
            if _is_finite(reading) or len(encodings) == 1:
                results.append(self._build_score(encoding, reading, forward_s))
            else:
                results += self._start_batch([encoding], store)()
        return results

    def _attach_images(self, batch: Batch, encodings: Sequence[Encoding]) -> Batch:
        if self.tower is None or not any(encoding.images for encoding in encodings):
            return batch
        if self.forward.path == "own":
            return self.tower.attach_pixels(batch, encodings)
        return self.tower.attach_features(batch, encodings)

    def _find_places(self, encodings: Sequence[Encoding]) -> list[HeadPositions]:
        assert self.head_reader is not None
        return [self.head_reader.find_positions(e.input_ids, e.prompt_len) for e in encodings]

    def _read_custom_head(
        self, download: Download, places: list[HeadPositions]
    ) -> list[HeadResult]:
        head = self.forward.model.custom_head
        assert head is not None
        return [
            head.compute_result(
                outputs_RK.to(self.forward.model.head_dtype).double().numpy(),
                gate_GK.double().numpy(),
            )
            for outputs_RK, gate_GK in _split_head_outputs(download, places)
        ]

    def _build_score(
        self, encoding: Encoding, reading: HeadResult, forward_s: float
    ) -> Score | RewardError:
        if not _is_finite(reading):
            return NotFinite(
                f"the model returned NaN or infinity for this conversation of {encoding.n_tokens} "
                f"tokens (reward: {reading.reward}); check that the weights are finite, or set "
                "`dtype: float32` to avoid an overflow"
            )
        return Score(
            reward=reading.reward,
            n_tokens=encoding.n_tokens,
            n_bos=encoding.n_bos,
            truncated=encoding.truncated,
            queue_s=0.0,
            forward_s=forward_s,
            model=self.info.model,
            revision=self.info.revision,
            numerics=self.info.numerics,
            retemplated=encoding.retemplated,
            objectives=reading.objectives,
            steps=self._build_steps(encoding, reading),
            scoring_version=SCORING_VERSION,
            encoder=self.info.encoder,
            head_settings=self.info.head_settings,
        )

    def _build_steps(self, encoding: Encoding, reading: HeadResult) -> tuple[Step, ...]:
        if self.head_reader is None or not reading.steps:
            return ()
        ends = self.head_reader.find_positions(
            encoding.input_ids, encoding.prompt_len
        ).outputs.tolist()
        texts = self.encoder.decode_steps(encoding, ends)
        positions = [encoding.n_leading_pads + end for end in ends]
        return tuple(map(Step, reading.steps, positions, texts))


def _is_finite(reading: HeadResult) -> bool:
    return all(map(math.isfinite, reading.numbers))


def _read_rewards(download: Download) -> list[HeadResult]:
    [rewards_N] = download.read()
    return list(map(HeadResult, rewards_N.tolist()))


def _split_head_outputs(
    download: Download, places: Sequence[HeadPositions]
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the outputs of a custom head, and those of its gate, for each conversation."""
    outputs_RK, gates_GK = download.read()
    outputs = torch.split(outputs_RK, [len(at.outputs) for at in places])
    return zip(outputs, torch.split(gates_GK, [len(at.gates) for at in places]), strict=True)
