"""The candidates that `bench engine` compares: plain Transformers, this engine and vLLM."""

from __future__ import annotations

import copy
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, get_args

import torch

from cluster.config import EngineConfig
from cluster.engine.batch.packing import group_by_token_budget, pack
from cluster.engine.device.selection import compute_dtype
from cluster.engine.forward.interface import Forward
from cluster.engine.forward.prefix_cache import PrefixCache
from cluster.engine.forward.transformers_forward import TransformersForward
from cluster.engine.startup.attention_choice import select_attention
from cluster.engine.startup.batching_choice import select_row_sizes
from cluster.engine.startup.layer_choice import select_layers
from cluster.engine.startup.planning import build_plain_forward
from cluster.engine.startup.record import Startup
from cluster.engine.startup.tuning import resolve_prefix_cache_bytes
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.lab.bench.models import Preset, save
from cluster.lab.bench.vllm_process import start_vllm
from cluster.types import Encoding, Numerics

ONE_BY_ONE = "one by one"
"""The name prefix of the benchmark's baseline, which is Transformers on one sequence at a time. All
speed ratios are relative to it."""

Unit = Callable[[], object]
"""A function that scores one piece of a workload: a sequence, a padded batch or a whole scoring
call. The benchmark checks its time limit between these pieces."""
Units = Callable[[Sequence[Encoding]], Iterator[tuple[Unit, Sequence[Encoding]]]]
"""A function that splits a workload's sequences into pieces, such as padded batches. It yields one
pair per piece: (a function that scores the piece, the piece's sequences)."""


@dataclass(frozen=True)
class EngineCandidate:
    """One implementation of scoring that the benchmark times.

    Attributes:
        units: Splits a call into units of work: single sequences, padded batches or the whole call.
        reset: Clears the state of earlier rounds, such as the prefix cache.
        runs_streaming: Whether to run the streaming workload, with one call per response.
        runs_single_call: Whether to run the workloads that are scored in a single call.
    """

    name: str
    units: Units
    reset: Callable[[], None] = lambda: None
    runs_streaming: bool = False
    runs_single_call: bool = True


def build_candidates(module: Any, token_budget: int, longest: int = 0) -> list[EngineCandidate]:
    """Build the scoring implementations that the benchmark compares, on `module`'s weights.

    Those whose names start with `engine` run this project's engine. The rest are plain
    Transformers.

    Args:
        module: A Transformers model in the checkpoint's dtype.
        token_budget: The maximum tokens per forward pass, counting a shared prefix once.
        longest: The length of the longest conversation in tokens. The engine is tuned for this
            length if it exceeds `token_budget`.
    """
    device = module.score.weight.device
    config = EngineConfig()
    plain = _copy_module(module)
    candidates = [
        EngineCandidate(
            f"{ONE_BY_ONE} (the card's pipeline)",
            _make_padded_units(plain, 1, False),
            runs_streaming=True,
        )
    ]
    if compute_dtype(config, device) is not module.dtype:
        float32_module = _copy_module(module).float()
        candidates.append(
            EngineCandidate(
                f"{ONE_BY_ONE}, float32",
                _make_padded_units(float32_module, 1, False),
                runs_streaming=True,
            )
        )
    for size in (8, 32):
        for by_length in (False, True):
            name = f"padded batches of {size}{', sorted' if by_length else ''}"
            candidates.append(EngineCandidate(name, _make_padded_units(plain, size, by_length)))
    for numerics in get_args(Numerics):
        candidates.append(
            _build_engine_candidate(f"engine, {numerics}", module, numerics, token_budget, longest)
        )
        if numerics != "reference":
            name = f"engine, {numerics}, no prefix cache"
            uncached = _build_engine_candidate(
                name, module, numerics, token_budget, longest, prompt_cache_mib=0
            )
            candidates.append(replace(uncached, runs_single_call=False))
    if device.type == "cuda":
        name = "engine, fast, sharing off"
        candidates.append(
            _build_engine_candidate(
                name, module, "fast", token_budget, longest, min_shared_tokens=2**30
            )
        )
    return candidates


def _copy_module(module: Any) -> Any:
    """Copy `module` with a separate config and Transformers' default attention.

    On a CPU, the weights are copied too, because the implementations under test convert and
    transpose them. On a GPU they are shared, because eight copies of an 8B model would not fit.
    """
    shared = () if module.device.type == "cpu" else module.parameters()
    duplicate = copy.deepcopy(module, {id(each): each for each in shared})
    duplicate.set_attn_implementation("sdpa")
    return duplicate


def _make_padded_units(module: Any, size: int, by_length: bool) -> Units:
    """Return a function that splits a call into right-padded Transformers batches of `size`."""

    def units(encodings: Sequence[Encoding]) -> Iterator[tuple[Unit, Sequence[Encoding]]]:
        order = sorted(encodings, key=lambda e: e.n_tokens) if by_length else list(encodings)
        batches = [order[i : i + size] for i in range(0, len(order), size)]
        for batch in _order_from_middle(batches) if by_length else batches:
            yield partial(_run_padded_forward, module, batch), batch

    return units


def _order_from_middle(batches: list[list[Encoding]]) -> list[list[Encoding]]:
    """Reorder length-sorted batches to start with the median length and move outwards.

    A measurement that stops at the time limit has then scored sequences of typical length.
    """
    middle = len(batches) // 2
    order = sorted(range(len(batches)), key=lambda i: abs(i - middle))
    return [batches[i] for i in order]


def _run_padded_forward(module: Any, batch: Sequence[Encoding]) -> None:
    longest = max(e.n_tokens for e in batch)
    ids = torch.full((len(batch), longest), module.config.pad_token_id)
    mask = torch.zeros_like(ids)
    for row, encoding in enumerate(batch):
        ids[row, : encoding.n_tokens] = torch.from_numpy(encoding.input_ids)
        mask[row, : encoding.n_tokens] = 1
    device = module.score.weight.device
    module(
        input_ids=ids.to(device), attention_mask=mask.to(device), use_cache=False
    ).logits.tolist()


def _build_engine_candidate(
    name: str, module: Any, numerics: Numerics, token_budget: int, longest: int, **settings: Any
) -> EngineCandidate:
    """Wrap this project's engine for the benchmark. `settings` are `EngineConfig` fields.

    The engine scores all sequences of a call in one go, except with `numerics="reference"`, where
    it scores them one at a time.
    """
    config = EngineConfig(numerics=numerics, token_budget=token_budget, **settings)
    forward = _build_forward(module, config, max(token_budget, longest))
    cache = PrefixCache(resolve_prefix_cache_bytes(config, forward.model.device))
    shared = config.min_shared_tokens

    def find_cached(encoding: Encoding) -> int:
        n_cached = cache.match(encoding.input_ids[:-1])
        return n_cached if n_cached >= shared else 0

    def score(encodings: Sequence[Encoding]) -> None:
        for group in group_by_token_budget(encodings, numerics, token_budget, shared, find_cached):
            part = [encodings[i] for i in group]
            batch = pack(part, numerics, shared, list(map(find_cached, part)))
            with cache.use(batch, part) as access:
                forward.compute_rewards(batch, access).tolist()

    def units(encodings: Sequence[Encoding]) -> Iterator[tuple[Unit, Sequence[Encoding]]]:
        parts = [[e] for e in encodings] if numerics == "reference" else [list(encodings)]
        for part in parts:
            yield partial(score, part), part

    return EngineCandidate(name, units, cache.clear, runs_streaming=numerics != "reference")


def _build_forward(module: Any, config: EngineConfig, largest_forward: int) -> Forward:
    """Build the engine's pass on a copy of `module`, in the engine's default compute dtype.

    Args:
        largest_forward: The number of tokens of the largest forward pass to tune for.
    """
    dtype = compute_dtype(config, module.score.weight.device)
    model = LoadedModel.of(_copy_module(module).to(dtype), module.dtype)
    if config.numerics == "reference":
        return TransformersForward(model, model.transformers_attention)
    startup = Startup.of(model, largest_forward)
    forward = build_plain_forward(model, config)
    if model.device.type == "cuda":
        selected = select_attention(forward, startup, config.attention)
        assert not isinstance(selected, str), selected
        forward = selected
    return select_row_sizes(select_layers(forward, startup), startup, largest_forward)


@contextmanager
def start_vllm_candidate(python: str, preset: Preset, max_tokens: int) -> Iterator[EngineCandidate]:
    """Start vLLM on a random-weight model of size `preset`, and yield it ready to be timed.

    The vLLM process stops at the end of the `with` block.
    """
    options = {"dtype": "bfloat16", "enforce_eager": True, "max_model_len": max_tokens}
    with tempfile.TemporaryDirectory() as folder:
        save(preset, Path(folder), max_tokens)
        with start_vllm(python, folder, options) as vllm:

            def units(encodings: Sequence[Encoding]) -> Iterator[tuple[Unit, Sequence[Encoding]]]:
                yield partial(vllm.score, encodings), encodings

            yield EngineCandidate(
                f"vLLM {vllm.version}, prefix cache", units, vllm.clear_cache, True
            )
