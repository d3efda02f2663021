"""Service benchmark (`bench cluster`): throughput and latency relative to the bare engine.

The bare engine is the inference engine called directly, without Ray. It and the service's replica
run the same checkpoint with the same number of torch threads: one fewer than the number of cores,
since the service's other processes need a core. The two alternate in every round, so that drift in
machine speed affects them equally, and each ratio is the median over the rounds. Every call has new
token ids so that no cached reward is reused.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

import torch

from cluster.config import ClusterConfig, EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.engine import Engine
from cluster.lab.bench import workloads
from cluster.lab.bench.load import (
    LoadReport,
    ScoreFunction,
    closed_loop,
    make_actor_caller,
    merge_reports,
    open_http_caller,
    open_loop,
)
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.models import Preset
from cluster.lab.bench.service import preset_checkpoint, service
from cluster.launch.serve.local_cluster import free_port
from cluster.types import Chat, Encoding, Message

TOKEN_ID_LIMIT = 31_000
"""The exclusive upper bound of the random token ids. It is below each preset's vocabulary size."""
IN_FLIGHT = 3
"""The number of concurrent calls while throughput is measured."""
Log = Callable[[str], None]
OpenCaller = Callable[[], AbstractAsyncContextManager[ScoreFunction]]
"""A function that connects to the service, by Ray actor or HTTP, for one load test. Its context
manager yields the function that sends scoring calls."""


@dataclass(frozen=True)
class CallTemplate:
    """The inputs of a series of scoring calls, each with 2 prompts and 8 responses per prompt.

    `make_variant` copies them with new token ids, so that a repeated run hits no cache.
    """

    calls: list[list[Encoding]]
    header: list[int]
    """The token ids that the chat template puts before a response. The service finds the end of the
    prompt by them."""

    @classmethod
    def from_config(cls, config: EngineConfig, n_calls: int) -> CallTemplate:
        """Build `n_calls` scoring calls of random token ids.

        Each prompt ends with the tokens that the model's chat template puts before a response.
        """
        header = _find_assistant_header(config)
        return cls(
            [workloads.grouped(TOKEN_ID_LIMIT, 2, 8, 100 + i, header) for i in range(n_calls)],
            header,
        )

    def make_variant(self, offset: int) -> list[list[Encoding]]:
        """Copy the scoring calls with `offset` added to their token ids, to avoid cache hits."""
        return [[self._shift_ids(one, offset) for one in call] for call in self.calls]

    def _shift_ids(self, one: Encoding, offset: int) -> Encoding:
        ids = (one.input_ids + offset) % TOKEN_ID_LIMIT
        ids[one.prompt_len - len(self.header) : one.prompt_len] = self.header
        return replace(one, input_ids=ids)


def bench_cluster(
    preset: Preset, n_calls: int = 8, rounds: int = 3, log: Log = print
) -> dict[str, Any]:
    """Measure the service's throughput and latency, through the actor client and over HTTP.

    Args:
        preset: The size of the randomly initialized Llama model to serve.
        n_calls: The number of scoring calls that each client, and the engine alone, gets per round.

    Returns:
        The measurements, as a JSON-serializable dict.
    """
    with preset_checkpoint(preset) as (config, threads):
        template = CallTemplate.from_config(config, n_calls)
        port = free_port()
        options = {"ray_actor_options": {"num_cpus": threads}}
        with service(ClusterConfig(engine=config), options, http_port=port) as client:
            callers: dict[str, OpenCaller] = {
                "client": lambda: nullcontext(make_actor_caller(client)),
                "http": lambda: open_http_caller(f"http://127.0.0.1:{port}"),
            }
            result = _compare(Engine.load(config), callers, template, rounds, log)
    return {
        "bench": "cluster",
        "preset": preset,
        "machine": describe_machine(torch.device("cpu")),
        **result,
    }


def _compare(
    engine: Engine, callers: dict[str, OpenCaller], template: CallTemplate, rounds: int, log: Log
) -> dict[str, Any]:
    """Measure the engine alone and the service through each client interface in `callers`.

    For each interface, this measures the overhead when idle, the closed-loop throughput, and the
    open-loop latency at 70% of that throughput.
    """
    variants = map(template.make_variant, range(1, TOKEN_ID_LIMIT))
    served: dict[str, dict[str, Any]] = {name: {} for name in callers}
    for name, caller in callers.items():
        log(f"Measuring idle latency through the {name} interface")
        single = [call[:1] for call in next(variants)]
        served[name]["idle_added_ms"] = _median_overhead_ms(
            _run_load(caller, closed_loop, single, 1)
        )
    engine_rates: list[float] = []
    closed: dict[str, list[LoadReport]] = {name: [] for name in callers}
    for turn in range(1, rounds + 1):
        log(f"Round {turn}/{rounds}: measuring the throughput of the engine alone")
        engine_rates.append(_measure_engine(engine, next(variants)))
        for name, caller in callers.items():
            log(f"Round {turn}/{rounds}: measuring throughput through the {name} interface")
            closed[name].append(_run_load(caller, closed_loop, next(variants), IN_FLIGHT))
    for name, caller in callers.items():
        log(f"Measuring open-loop latency through the {name} interface")
        total = merge_reports(closed[name])
        rate = 0.7 * rounds * len(template.calls) / total.wall_s
        open_report = _run_load(caller, open_loop, next(variants), rate)
        served[name]["closed"] = total.summary()
        served[name]["open"] = {"calls_per_s": rate, **open_report.summary()}
    ratios = {
        name: [
            one.tokens / one.wall_s / base for one, base in zip(reports, engine_rates, strict=True)
        ]
        for name, reports in closed.items()
    }
    return {
        "engine_alone_tokens_per_s": statistics.median(engine_rates),
        "served": served,
        "ratios_of_rounds": ratios,
        "ratios": {name: statistics.median(each) for name, each in ratios.items()},
    }


def _run_load(
    open_caller: OpenCaller, load: Callable[..., Awaitable[LoadReport]], *arguments: Any
) -> LoadReport:
    """Run one load test in a new event loop, and close its connections before the loop ends."""

    async def run() -> LoadReport:
        async with open_caller() as call:
            return await load(call, *arguments)

    return asyncio.run(run())


def _median_overhead_ms(idle: LoadReport) -> float:
    """Return the median of call latency minus forward pass time, in milliseconds."""
    added = [c - f for c, f in zip(idle.call_s, idle.forward_s, strict=True)]
    return 1e3 * statistics.median(added)


def _find_assistant_header(config: EngineConfig) -> list[int]:
    """Return the token ids that the chat template puts before a response."""
    encoder = ChatEncoder.load(config)
    user = Message(role="user", content="x")
    prompt: Chat = [user, Message(role="assistant", content="y"), user]
    with_response = encoder.encode((prompt, "y"))
    prompt_only = encoder.encode(prompt)
    return [
        int(i) for i in with_response.input_ids[prompt_only.n_tokens : with_response.prompt_len]
    ]


def _measure_engine(engine: Engine, calls: Sequence[Sequence[Encoding]]) -> float:
    """Measure the tokens/s of the engine in this process."""
    encoded = [engine.encoder.encode_all([e.input_ids for e in call]) for call in calls]
    valid = [[e for e in call if isinstance(e, Encoding)] for call in encoded]
    started = time.perf_counter()
    for call in valid:
        engine.score(call)
    return sum(map(workloads.n_tokens, valid)) / (time.perf_counter() - started)
