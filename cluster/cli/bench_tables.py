"""The tables that `reward-cluster bench` prints for each benchmark's result."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from rich.table import Table

from cluster.cli.terminal import table

Result = Mapping[str, Any]
"""The JSON data that a benchmark returns, or one row of that data."""
View = Iterator[str | Table]
"""The lines and tables to print for a result."""
Columns = Mapping[str, str | Callable[[Result], str]]
"""Maps each column heading to a `str.format` template over a row's keys, or to a function."""


def _build_table(title: str, rows: Iterable[Result], labels: Columns, figures: Columns) -> Table:
    """Build a table with one line per item of `rows`.

    `labels` defines the text columns. `figures` defines the right-aligned columns after them.
    """
    cells = [*labels.values(), *figures.values()]
    texts = ([c.format_map(row) if isinstance(c, str) else c(row) for c in cells] for row in rows)
    return table(title, list(labels), list(figures), texts)


def _add_names(rows: Mapping[str, Result]) -> list[Result]:
    """Return the values of `rows`, each with its key added as `name`."""
    return [{"name": name, **row} for name, row in rows.items()]


def _describe_machine(result: Result) -> str:
    text = "{device}, {threads} threads, torch {torch}, transformers {transformers}, {date}"
    text = text.format_map(result["machine"])
    load = result.get("load_average")
    return text if load is None else f"{text}; load average {load:.1f} at the end"


def _describe_workload(name: str, size: Result) -> str:
    return (
        f"{name}: {size['sequences']} sequences, {size['tokens']:,} tokens, "
        f"{size['unique_tokens']:,} unique"
    )


def _format_percentiles(milliseconds: Mapping[str, float]) -> str:
    return " / ".join(f"{value:,.0f}" for value in milliseconds.values())


def _render_engine(result: Result) -> View:
    """Yield one throughput table per workload, with one row per benchmarked implementation."""
    peaks = result["matmul_peak_flops"]
    yield _describe_machine(result)
    rates = ", ".join(f"{dtype} {flops / 1e9:,.0f} GFLOP/s" for dtype, flops in peaks.items())
    yield f"Measured peak matmul throughput: {rates}"
    yield (
        "Ratios are relative to the model card's pipeline, which is plain Transformers with one "
        "conversation per forward pass."
    )
    ratios = ("ratio", "to float32")[: len(result["rows"][0]["ratios"])]
    figures: Columns = {
        "tokens/s": "{tokens_per_s:,.0f}",
        **{heading: f"{{ratios[{i}]:.2f}}" for i, heading in enumerate(ratios)},
        **{f"{dtype} peak": f"{{fraction_of_peak[{dtype}]:.0%}}" for dtype in peaks},
        "MiB": lambda row: f"{row['peak_mib']:,.0f}" if row["peak_mib"] else "-",
    }
    for name, size in result["workloads"].items():
        title = f"{_describe_workload(name, size)}; packing {1e3 * size['packing_s']:.1f} ms"
        rows = (row for row in result["rows"] if row["workload"] == name)
        yield _build_table(title, rows, {"candidate": "{contender}"}, figures)


def _describe_checks(result: Result) -> str:
    times = (f"{name} {seconds:.2f} s" for name, seconds in result["check_s"].items())
    return f"Self-checks: {', '.join(times) or 'none'}"


def _render_checkpoint(result: Result) -> View:
    """Yield one table and one line of throughput ratios per workload."""
    yield _describe_machine(result)
    yield f"{result['model']} in {result['compute_dtype']}: {result['execution_plan']}"
    yield _describe_checks(result)
    for name, row in result["workloads"].items():
        rates = ((label, f"{rate:,.0f}") for label, rate in row["tokens_per_s"].items())
        yield table(_describe_workload(name, row), ["candidate"], ["tokens/s"], rates)
        ratios = f"Throughput ratio, invariant / fast: {row['against_fast']:.2f}"
        if "against_vllm" in row:
            ratios += f"; invariant / fastest vLLM: {row['against_vllm']:.2f}"
            ratios += f"; rewards differ from vLLM's by at most {row['largest_difference']:.2g}"
        yield ratios
    yield (
        f"Scoring every turn takes {result['all_turns_cost']:.2f} times as long as scoring only "
        "the last turn."
    )


def _render_family(result: Result) -> View:
    """Yield how each candidate computes, then a table and the speed ratios of each workload."""
    yield _describe_machine(result)
    yield "{shape} with {layers} layers and random weights, in {compute_dtype}".format_map(result)
    for name, about in result["candidates"].items():
        yield f"{name}: {about}"
    yield _describe_checks(result)
    for name, row in result["workloads"].items():
        rates = (
            (label, f"{rate:,.0f}", f"{1000 * row['tokens'] / rate:,.1f}")
            for label, rate in row["tokens_per_s"].items()
        )
        title = f"{name}: {row['sequences']} sequences"
        yield table(title, ["candidate"], [f"tokens per {result['clock']}", "ms per call"], rates)
        if row["busy_share"] is not None:
            yield f"The engine keeps the GPU busy {row['busy_share']:.0%} of the time."
        for each in row["comparisons"]:
            rounds = ", ".join(f"{ratio:.2f}" for ratio in each["ratios"])
            line = "Throughput ratio, {subject} / {baseline}: {ratio:.2f}".format_map(each)
            line += f" (rounds: {rounds})"
            if each["largest_difference"] is not None:
                line += f"; rewards differ by at most {each['largest_difference']:.2g}"
            yield line


def _render_images(result: Result) -> View:
    """Yield each candidate's time for a group, and the ratio of the two."""
    yield _describe_machine(result)
    yield "{model} in float32: {execution_plan}".format_map(result)
    times = ((name, f"{seconds:.2f}") for name, seconds in result["seconds"].items())
    yield table("8 chats about one image", ["candidate"], [result["clock"]], times)
    rounds = ", ".join(f"{ratio:.3f}" for ratio in result["ratios"])
    yield f"Time ratio, engine / Transformers: {result['ratio']:.3f} (rounds: {rounds})"
    yield f"The probabilities differ by at most {result['largest_difference']:.2g}."


def _render_rules(result: Result) -> View:
    """Yield the report of the benchmark of rule-based rewards, such as math answer checks.

    It has the throughput of each setup, the service's speed relative to a process pool, and the
    peak memory.
    """
    yield _build_table(
        f"{result['cores']} cores; load average {result['load_average']:.1f} at the end",
        _add_names(result["rows"]),
        {"rewards": "{name}"},
        {"samples/s": "{per_s:,.0f}", "samples per CPU-second": "{per_cpu_s:,.0f}"},
    )
    yield (
        "Throughput of the `math` rule, service / process pool: {per_s:.2f} by wall time, "
        "{per_cpu_s:.2f} by CPU time"
    ).format_map(result["ratios"])
    for load in result["memory"]:
        yield f"Peak memory with {load['samples']:,} samples in flight: {load['mib']:,.0f} MiB"
    waiting = result["waiting"]
    yield (
        "{calls} single calls of an async function that waits {wait_s:g} s: {seconds:.2f} s, or "
        "{ratio:.2f} times the ideal {ideal_s:g} s"
    ).format(**waiting, ratio=waiting["seconds"] / waiting["ideal_s"])


def _render_heads(result: Result) -> View:
    """Yield a throughput table that compares reward heads and LoRA setups with baselines."""
    yield _describe_machine(result)
    yield _build_table(
        f"{result['sequences']} sequences, {result['tokens']:,} tokens",
        result["rows"],
        {"candidate": "{contender}"},
        {
            "tokens/s": "{tokens_per_s:,.0f}",
            "ratio": lambda row: f"{row['ratio']:.3f}" if row["against"] else "",
            "relative to": "{against}",
        },
    )


def _render_cluster(result: Result) -> View:
    """Yield one row per client interface, compared with the engine without the service."""
    yield _describe_machine(result)
    yield f"Throughput of the engine alone: {result['engine_alone_tokens_per_s']:,.0f} tokens/s"
    yield _build_table(
        "Calls of 2 prompts x 8 responses",
        _add_names(result["served"]),
        {"interface": "{name}"},
        {
            "tokens/s": "{closed[tokens_per_s]:,.0f}",
            "ratio to engine": lambda row: f"{result['ratios'][row['name']]:.2f}",
            "closed loop p50/p95/p99 ms": lambda row: _format_percentiles(row["closed"]["call_ms"]),
            "open loop p50/p95/p99 ms": lambda row: _format_percentiles(row["open"]["call_ms"]),
            "overhead when idle, ms": "{idle_added_ms:.1f}",
        },
    )


def _render_vllm_service(result: Result) -> View:
    """Yield one row per round, and the median ratio of the service to vLLM alone."""
    yield _describe_machine(result)
    yield _build_table(
        f"Tokens/s with vLLM {result['vllm']}",
        result["rounds"],
        {},
        {
            "vLLM alone": "{alone:,.0f}",
            "service": "{service:,.0f}",
            "ratio": lambda row: f"{row['service'] / row['alone']:.2f}",
        },
    )
    yield f"Median ratio of the service to vLLM alone: {result['ratio']:.2f}"


def _render_control_plane(result: Result) -> View:
    """Yield one row per number of calls in flight, to show where throughput saturates."""
    yield _describe_machine(result)
    yield _build_table(
        f"{result['gpus']} fake GPUs (at most {result['gpu_floor_sequences_per_s']:,.0f} "
        f"sequences/s), {result['batchers']} batchers",
        result["steps"],
        {},
        {
            "calls in flight": "{under_way}",
            "sequences/s": "{sequences_per_s:,.0f}",
            "call p50/p95/p99 ms": lambda step: _format_percentiles(step["call_ms"]),
            "errors": "{errors}",
        },
    )


def _render_hops(result: Result) -> View:
    """Yield one row per step of an HTTP request, in the order in which the steps run."""
    yield _describe_machine(result)
    yield _build_table(
        f"{result['requests']} sequential HTTP requests of one conversation each",
        result["hops"],
        {"hop": "{between}", "what happens": "{what}"},
        {"median ms": "{median_ms:.2f}", "p90 ms": "{p90_ms:.2f}"},
    )
    cpu_times = ", ".join(f"{role} {ms:.1f} ms" for role, ms in result["cpu_ms"].items())
    yield (
        f"Serving over HTTP adds {result['added_ms']:.1f} ms (median; p90 "
        f"{result['added_p90_ms']:.1f} ms) to a median forward pass of "
        f"{result['forward_ms']:.0f} ms. CPU time per request: {cpu_times}. "
        f"{result['traced_whole']} of {result['requests']} requests have a complete trace."
    )


def _render_posts(result: Result) -> View:
    """Yield a table of HTTP throughput, with one row per server and request size.

    The baseline for ratios is this service, with all responses to a prompt in one request.
    """
    yield _describe_machine(result)
    yield (
        "A grouped post is one request with all responses to a prompt. OpenRLHF's loop is a server "
        "that works like OpenRLHF's serve_rm. Ratios are relative to the first row."
    )
    ratios = result["ratios_of_rounds"]
    yield _build_table(
        f"POST /get_reward, {result['under_way']} samples in flight",
        ({"name": name, "rate": rate} for name, rate in result["tokens_per_s"].items()),
        {"candidate": "{name}"},
        {
            "tokens/s": "{rate:,.0f}",
            "median ratio": lambda row: f"{statistics.median(ratios[row['name']]):.2f}",
            "ratio per round": lambda row: ", ".join(f"{r:.2f}" for r in ratios[row["name"]]),
        },
    )


def _render_training(result: Result) -> View:
    """Yield one row per workload, with the throughput of TRL and of this project's trainer."""
    yield _describe_machine(result)
    yield _build_table(
        f"Training throughput, model: {result['preset']}",
        result["rows"],
        {"workload": "{workload}"},
        {
            "pairs": "{pairs}",
            "tokens": "{tokens:,}",
            "TRL pairs/s": "{pairs_per_s[trl]:.2f}",
            "reward-cluster pairs/s": "{pairs_per_s[here]:.2f}",
            "ratio": "{ratio:.2f}",
        },
    )


def _render_training_count(result: Result) -> View:
    """Yield one row per training setup, with one GPU's estimated memory and work per step."""
    yield (
        f"Operation counts for the {result['preset']} preset on {result['gpus']} x "
        f"{result['device']}, with prompts of {result['prompt']} tokens and responses of "
        f"{result['response']}. Columns: computed = tokens after prefix sharing; state = weights "
        "and optimizer state; s = a roofline lower bound without communication, not a measurement."
    )
    yield _build_table(
        f"One GPU's share of a training step of {result['rows'][0]['pairs']} pairs",
        result["rows"],
        {"trained": "{case}"},
        {
            "tokens": "{tokens:,}",
            "computed": "{unique_tokens:,}",
            "state GB": lambda row: f"{row['held_bytes'] / 1e9:.1f}",
            "peak GB": lambda row: f"{row['peak_bytes'] / 1e9:.1f}",
            "TFLOP": lambda row: f"{(row['matmul_flops'] + row['attention_flops']) / 1e12:,.0f}",
            "s": "{seconds:.1f}",
        },
    )


def _render_training_curve(result: Result) -> View:
    """Yield the first and last loss of our trainer and TRL's, and their largest gap at any step."""
    yield _describe_machine(result)
    for key, name in (("here", "reward-cluster"), ("trl", "TRL")):
        losses = result["losses"][key]
        yield f"{name}: loss {losses[0]:.5f} at step 1, {losses[-1]:.5f} at step {len(losses)}"
    yield f"The largest difference in loss at any step is {result['largest_difference']:.1e}."


def _render_scale(result: Result) -> View:
    """Yield one row per simulated combination of GPU count and batcher count."""
    yield _describe_machine(result)
    yield _build_table(
        f"Simulation in which each Ray call costs the batcher {result['ray_call_ms']:.1f} ms of "
        "CPU time",
        result["rows"],
        {"H200s": "{gpus}"},
        {
            "batchers": "{batchers}",
            "sequences/s": "{sequences_per_s:,.0f}",
            "GPUs busy": "{gpus_busy:.0%}",
            "each batcher busy": "{batcher_busy:.0%}",
            "limited by": "{limited_by}",
        },
    )


def _render_dialects(result: Result) -> View:
    """Yield one row per request format, with its parsing, rendering and total time."""
    yield _describe_machine(result)
    yield _build_table(
        f"Sequential requests with {result['tokens_per_item']:.0f} tokens per item",
        result["rows"],
        {"client": "{name}"},
        {
            "items": "{items}",
            "parse ms": "{parse_ms:.2f}",
            "render ms": "{render_ms:.2f}",
            "request ms": "{request_ms:.0f}",
            "parse + render share": "{share:.2%}",
        },
    )


VIEWS: dict[str, Callable[[Result], View]] = {
    "engine": _render_engine,
    "checkpoint": _render_checkpoint,
    "family": _render_family,
    "images": _render_images,
    "heads": _render_heads,
    "rules": _render_rules,
    "cluster": _render_cluster,
    "cluster-fake-gpu": _render_control_plane,
    "cluster-vllm": _render_vllm_service,
    "hops": _render_hops,
    "posts": _render_posts,
    "training": _render_training,
    "training-count": _render_training_count,
    "training-curve": _render_training_curve,
    "scale": _render_scale,
    "dialects": _render_dialects,
}
"""Maps the `bench` key of a benchmark's result to the function that renders that result."""
