"""Engine benchmark (`bench engine`): the engine against plain Transformers, on random weights.

All implementations under test (see `engine_candidates`) use the same weights and workloads. They
take turns in every round, so that drift in the machine's speed affects them equally, and the median
of each is reported. A slow baseline scores only as much of the workload as fits in the time limit,
because its throughput does not depend on the rest. The engine, if it packs sequences together,
always finishes a whole scoring call, because its savings from shared prefixes depend on all the
call's sequences. Tokenization is never timed.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import torch

from cluster.config import EngineConfig
from cluster.engine.batch.budget import resolve_forward_tokens
from cluster.engine.batch.packing import group_by_token_budget, pack
from cluster.errors import ConfigError
from cluster.lab.bench import workloads
from cluster.lab.bench.engine_candidates import (
    ONE_BY_ONE,
    EngineCandidate,
    build_candidates,
    start_vllm_candidate,
)
from cluster.lab.bench.machine import (
    describe_machine,
    matmul_peak,
    peak_memory,
    reset_peak_memory,
    synchronize,
)
from cluster.lab.bench.models import Preset, build, flops_per_token
from cluster.types import Encoding

WARM_UP_TOKENS = 2048
"""The maximum length of the warm-up conversation. A long one would take as long as a round."""


@dataclass
class BenchRow:
    """The measurements of one scoring implementation (the candidate) on one workload.

    Attributes:
        rates: The tokens per second in each round. A shared prompt counts once per response.
        sampled_tokens: The largest number of tokens that the candidate scored in one round.
        overrun: Whether a round took more than twice the time limit without finishing the workload.
            The candidate then skips the remaining rounds.
    """

    candidate_name: str
    workload: workloads.Workload
    rates: list[float] = field(default_factory=list)
    sampled_tokens: int = 0
    overrun: bool = False
    peak_mib: float | None = None

    @property
    def tokens_per_s(self) -> float:
        """The median throughput over all rounds."""
        return statistics.median(self.rates)


def bench_engine(
    preset: Preset,
    device: torch.device,
    token_budget: int = 8192,
    rounds: int = 3,
    time_limit_s: float = 8.0,
    only: Sequence[str] = (),
    report: Callable[[str], None] = print,
    vllm: str | None = None,
    names: Sequence[workloads.Workload] = workloads.DEFAULT,
) -> dict[str, Any]:
    """Measure the throughput of the engine and its baselines, and return a JSON-serializable dict.

    A candidate is one implementation under test: a configuration of plain Transformers, of this
    project's engine, or vLLM. All run a Llama model of size `preset` with random weights.

    Args:
        token_budget: The maximum tokens per forward pass, counting a shared prefix once.
        time_limit_s: The seconds after which a candidate stops a round, even if it has scored only
            part of the workload.
        only: Substrings that select candidates by name. Empty selects all.
        vllm: A Python interpreter in which vLLM is installed. If given, vLLM is a candidate.
        names: The workloads to run.

    Raises:
        ConfigError: vLLM does not start, or `only` matches no candidate.
    """
    module = build(preset, device)
    budget = resolve_forward_tokens(EngineConfig(token_budget=token_budget), device)
    loads = {name: workloads.make(name, module.config.vocab_size) for name in names}
    longest = max(e.n_tokens for load in loads.values() for e in load)
    candidates = build_candidates(module, budget, longest if device.type == "cpu" else 0)
    with ExitStack() as stack:
        extra = [stack.enter_context(start_vllm_candidate(vllm, preset, longest))] if vllm else []
        pairs = _build_rows(candidates, extra, list(loads), only)
        stack.enter_context(torch.inference_mode())
        for turn in range(rounds):
            for row, candidate in pairs:
                if not row.overrun:
                    report(
                        f"Round {turn + 1}/{rounds}, {row.workload} workload: {row.candidate_name}"
                    )
                    _measure(row, candidate, loads[row.workload], device, time_limit_s)
    rows = [row for row, _ in pairs]
    return _summarize_run(preset, module, device, budget, loads, rows)


def _build_rows(
    candidates: Sequence[EngineCandidate],
    extra: Sequence[EngineCandidate],
    names: Sequence[workloads.Workload],
    only: Sequence[str],
) -> list[tuple[BenchRow, EngineCandidate]]:
    """Select the scoring implementations to benchmark, and create an empty result for each run.

    Args:
        candidates: The implementations to select from.
        extra: Implementations that are selected regardless of `only`.
        names: The workloads to run.
        only: If not empty, select only implementations whose name contains one of these strings.

    Returns:
        An (empty result, implementation) pair for each implementation and each workload it runs.

    Raises:
        ConfigError: No selected implementation runs any of the workloads.
    """
    chosen = [c for c in candidates if not only or any(part in c.name for part in only)]
    pairs = [
        (BenchRow(c.name, name), c)
        for name in names
        for c in (*chosen, *extra)
        if _can_run(c, name)
    ]
    if not pairs:
        fitting = [c.name for c in candidates if any(_can_run(c, name) for name in names)]
        raise ConfigError(
            f"--only {' or '.join(map(repr, only))} matches no implementation that runs the "
            f"workloads {', '.join(names)}. Pass one of these names, or a part of one: "
            f"{'; '.join(fitting)}"
        )
    return pairs


def _can_run(candidate: EngineCandidate, workload: workloads.Workload) -> bool:
    """Return whether the scoring implementation `candidate` is measured on `workload`.

    The padded-batch Transformers baselines skip the long-prompt workloads, where they would take
    minutes and show nothing new.
    """
    if workload == "streaming":
        return candidate.runs_streaming
    return candidate.runs_single_call and (
        candidate.runs_streaming or workload not in workloads.LONG
    )


def _measure(
    row: BenchRow,
    candidate: EngineCandidate,
    load: list[Encoding],
    device: torch.device,
    time_limit_s: float,
) -> None:
    """Time `candidate` on the sequences in `load` once, and add the measurement to `row`.

    Scoring stops early once `time_limit_s` has passed.
    """
    reset_peak_memory(device)
    if not row.rates:
        _warm_up(candidate, [_truncate(load[0])])
    candidate.reset()
    arrivals = [[e] for e in load] if row.workload == "streaming" else [load]
    units = chain.from_iterable(candidate.units(arrival) for arrival in arrivals)
    tokens = 0
    started = time.perf_counter()
    for unit, covered in units:
        unit()
        tokens += workloads.n_tokens(covered)
        if time.perf_counter() - started > time_limit_s:
            break
    synchronize(device)
    elapsed = time.perf_counter() - started
    row.rates.append(tokens / elapsed)
    row.overrun = elapsed > 2 * time_limit_s and tokens < workloads.n_tokens(load)
    row.sampled_tokens = max(row.sampled_tokens, tokens)
    row.peak_mib = max(row.peak_mib or 0.0, peak_memory(device) or 0.0) or None


def _warm_up(candidate: EngineCandidate, load: Sequence[Encoding]) -> None:
    for unit, _ in candidate.units(load):
        unit()


def _truncate(encoding: Encoding) -> Encoding:
    ids = encoding.input_ids[:WARM_UP_TOKENS]
    return Encoding(ids, encoding.prompt_len if encoding.prompt_len < len(ids) else 0)


def _summarize_run(
    preset: str,
    module: Any,
    device: torch.device,
    budget: int,
    loads: Mapping[workloads.Workload, list[Encoding]],
    rows: list[BenchRow],
) -> dict[str, Any]:
    peaks = {
        str(dtype).removeprefix("torch."): matmul_peak(device, dtype)
        for dtype in (torch.bfloat16, torch.float32)
    }
    flops = flops_per_token(module)
    return {
        "bench": "engine",
        "preset": preset,
        "machine": describe_machine(device),
        "matmul_peak_flops": peaks,
        "layer_flops_per_token": flops,
        "token_budget": budget,
        "workloads": {name: _describe_workload(load, budget) for name, load in loads.items()},
        "rows": [_summarize_row(row, rows, loads[row.workload], flops, peaks) for row in rows],
    }


def _summarize_row(
    row: BenchRow, rows: list[BenchRow], load: list[Encoding], flops: float, peaks: dict[str, float]
) -> dict[str, Any]:
    """Summarize one implementation's measurements on one workload as a JSON-serializable dict.

    `ratios` is its throughput relative to unbatched Transformers in the checkpoint's dtype, and
    also in float32 if the engine computes in float32. `fraction_of_peak` is its FLOP/s divided by
    the machine's best matmul FLOP/s. That figure counts a shared prefix once, even if the
    implementation computes it repeatedly.
    """
    one_by_one = [r for r in rows if r.workload == row.workload and ONE_BY_ONE in r.candidate_name]
    distinct = pack(load, "fast").n_unique_tokens / workloads.n_tokens(load)
    rate = row.tokens_per_s
    return {
        "workload": row.workload,
        "contender": row.candidate_name,
        "tokens_per_s": rate,
        "ratios": [rate / baseline.tokens_per_s for baseline in one_by_one],
        "rounds": row.rates,
        "sampled_tokens": row.sampled_tokens,
        "fraction_of_peak": {name: rate * distinct * flops / p for name, p in peaks.items()},
        "peak_mib": row.peak_mib,
    }


def _describe_workload(load: list[Encoding], token_budget: int) -> dict[str, Any]:
    """Return the size of a workload, and the seconds that planning and packing it take."""
    started = time.perf_counter()
    batches = [
        pack([load[i] for i in group], "fast")
        for group in group_by_token_budget(load, "fast", token_budget)
    ]
    return {
        "sequences": len(load),
        "tokens": workloads.n_tokens(load),
        "unique_tokens": sum(b.n_unique_tokens for b in batches),
        "packing_s": time.perf_counter() - started,
    }
