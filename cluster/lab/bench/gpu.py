"""GPU check (`ops/gpu-check`): tests, parity and speed of the engine on a GPU, in tables.

Every row is made in a process of its own, since some errors cost a process its device.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from multiprocessing import active_children, get_context
from pathlib import Path
from typing import Any, TypeVar, get_args

import click
import torch
from transformers import AutoConfig, AutoModelForSequenceClassification

from cluster.config import EngineConfig
from cluster.engine.engine import Engine
from cluster.engine.invariance import batch_invariant_sizes, candidate_sizes, forbid_split_k
from cluster.engine.model import compute_dtype
from cluster.engine.packing import pack
from cluster.engine.parity import verify
from cluster.engine.tuning import forward_tokens
from cluster.errors import RewardError
from cluster.lab.bench import workloads
from cluster.lab.bench.engine import ONE_BY_ONE, bench_engine
from cluster.lab.bench.machine import describe, matmul_peak
from cluster.lab.bench.models import Preset, flops_per_token, save
from cluster.types import Encoding, Numerics

ROOT = Path(__file__).resolve().parents[3]
TESTS = "tests/engine/test_gpu.py"
NO_GPU = 3
GRAPH_ROWS = 512
CHAT_TOKENS = 300
BOX_S = 2.0
"""Seconds of repeating a measurement."""
N_PROMPTS = {"cuda": 16, "cpu": 2}
"""Of 8 responses each."""
COLUMNS = (
    "model",
    "numerics",
    "CUDA graphs",
    "agrees with the card's pipeline",
    "tokens/s",
    "share of the matmul peak",
    f"a chat of {CHAT_TOKENS} tokens",
)
COMPARED = ("workload", "contender", "tokens/s", "ratio", "share of the matmul peak")
ROW_COUNTS = ("layer of", "row counts that keep a row's bits", "those that do not")
LAYERS = {
    "Llama-3-8B": ("llama", 4096, 14_336, 32, 8),
    "Qwen2-7B, with biases": ("qwen2", 3584, 18_944, 28, 4),
}
"""Model type, hidden size, intermediate size, heads, heads of keys and values."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Figures:
    """Of one configuration.

    verified: what `verify` found, "" if it was not asked.  peak_share: FLOPs of the distinct tokens
    in relation to the measured matmul peak.  chat_s: seconds for a chat of `CHAT_TOKENS` alone.
    graphs: row counts that have a CUDA graph.
    """

    verified: str
    passed: bool
    tokens_per_s: float
    peak_share: float
    chat_s: float
    graphs: tuple[int, ...]


def measure(config: EngineConfig) -> Figures:
    """Verify `config`, unless it has CUDA graphs, and time rollouts and a single chat."""
    if config.numerics == "invariant":
        forbid_split_k()  # before the pipeline's first matmul
    verified, passed = "", True
    if not config.cuda_graph_rows:
        report = verify(config)
        passed = report.passed
        off = f"{report.max_difference / report.ulp:.2g} of {report.bound_ulp:g} ulp off"
        if report.quantized is not None:
            off = f"{report.quantized.share:.0%} of the rewards' standard deviation off"
        verified = f"yes, {off}" if passed else f"NO: {'; '.join(report.findings)}"
    engine = Engine.load(config)
    module, device = engine.model.module, engine.model.device
    load = workloads.grouped(engine.info.vocab_size, N_PROMPTS[device.type])
    seconds = _median_s(engine, load)
    flops = pack(load, "fast").n_unique_tokens * flops_per_token(module)
    peak = matmul_peak(device, getattr(torch, engine.info.compute_dtype))
    return Figures(
        verified,
        passed,
        workloads.n_tokens(load) / seconds,
        flops / seconds / peak,
        _median_s(engine, workloads.uniform(engine.info.vocab_size, 1, CHAT_TOKENS, seed=0)),
        tuple(sorted(engine.model.graphs)),
    )


def _median_s(engine: Engine, load: Sequence[Encoding]) -> float:
    """Seconds for `load` with no prompt kept, after a first run that does not count."""
    engine.score(load)
    rounds: list[float] = []
    while sum(rounds) < BOX_S:
        engine.prompts.clear()
        started = time.perf_counter()
        results = engine.score(load)
        rounds.append(time.perf_counter() - started)
        for failed in (each for each in results if isinstance(each, RewardError)):
            raise failed
    return statistics.median(rounds)


def against_transformers(preset: Preset, device: str, workload: workloads.Workload) -> list[str]:
    """Lines of `COMPARED`: `bench engine` in one short round."""
    found = bench_engine(
        preset,
        torch.device(device),
        rounds=1,
        box_s=BOX_S,
        only=(ONE_BY_ONE, "batches of 8", "engine"),
        report=lambda _: None,
        names=(workload,),
    )
    return [
        f"| {workload} | {row['contender']} | {row['tokens_per_s']:,.0f} | {row['ratios'][0]:.2f} "
        f"| {min(row['fraction_of_peak'].values()):.0%} |"
        for row in found["rows"]
    ]


def row_counts(device: str) -> list[str]:
    """Lines of `ROW_COUNTS`, for one random layer of each of `LAYERS`, narrower on a CPU."""
    forbid_split_k()
    config, on = EngineConfig(), torch.device(device)
    budget, narrower = forward_tokens(config, on), 32 if device == "cpu" else 1
    tried, lines = candidate_sizes(device, budget), []
    auto: Any = AutoModelForSequenceClassification
    for name, (kind, width, inner, n_heads, n_kv) in LAYERS.items():
        shape = AutoConfig.for_model(
            kind,
            vocab_size=256,
            hidden_size=width // narrower,
            intermediate_size=inner // narrower,
            num_hidden_layers=1,
            num_attention_heads=n_heads,
            num_key_value_heads=n_kv,
        )
        with on:
            module = auto.from_config(shape, dtype=compute_dtype(config, on))
        for parameter in module.parameters():  # biases begin as zeros
            parameter.data.normal_(0, 0.02)
        kept = batch_invariant_sizes(module, budget)
        others = ", ".join(str(size) for size in tried if size not in kept)
        lines.append(f"| {name} | {len(kept)} | {others or 'none'} |")
    return lines


def _apart(deadline: float, work: Callable[..., T], *arguments: Any) -> T:
    """What `work` returns in a new process. Raises TimeoutError."""
    if (left := deadline - time.monotonic()) > 0:
        with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
            try:
                return pool.submit(work, *arguments).result(left)
            except TimeoutError:
                for process in active_children():
                    process.kill()
    raise TimeoutError("the time is up; give more --minutes")


class Report:
    """Tables in Markdown. A step that fails is a row, and the others are made."""

    def __init__(self, deadline: float) -> None:
        self._deadline = deadline
        self.lines: list[str] = []
        self.passed = True

    def table(self, columns: Sequence[str]) -> None:
        self.lines += ["", f"| {' | '.join(columns)} |", "|---" * len(columns) + "|"]

    def step(self, cells: str, work: Callable[..., T], *arguments: Any) -> T | None:
        """What `work` returns; None if it fails, which a row that begins with `cells` says."""
        click.echo(cells, err=True)
        try:
            return _apart(self._deadline, work, *arguments)
        except Exception as error:  # whatever a new device brings
            why = str(error).strip().partition("\n")[0]
            self.lines.append(f"| {cells} | {type(error).__name__}: {why} |")
            self.passed = False
            return None

    def engine(self, name: str, config: EngineConfig) -> None:
        """A line of `COLUMNS`."""
        numerics = ", ".join(filter(None, (config.numerics, config.quantization)))
        rows = config.cuda_graph_rows
        if found := self.step(f"{name} | {numerics} | {rows or 'off'}", measure, config):
            graphs = f"up to {found.graphs[-1]} rows" if found.graphs else "none recorded"
            self.lines.append(
                f"| {name} | {numerics} | {graphs if rows else 'off'} | {found.verified} "
                f"| {found.tokens_per_s:,.0f} | {found.peak_share:.0%} "
                f"| {1000 * found.chat_s:.1f} ms |"
            )
            self.passed &= found.passed


def _configs(model: str, device: str, chosen: Sequence[Numerics]) -> Iterator[EngineConfig]:
    has_fp8 = device == "cpu" or torch.cuda.get_device_capability() >= (8, 9)
    for numerics in chosen:
        yield (config := EngineConfig(model=model, device=device, numerics=numerics))
        if numerics != "reference":
            yield replace(config, cuda_graph_rows=GRAPH_ROWS)
        if numerics == "invariant" and has_fp8:
            yield replace(config, quantization="fp8")


def _tests(seconds: float) -> tuple[str, bool]:
    """The last line of the CUDA tests, and whether they passed."""
    command = [sys.executable, "-m", "pytest", "-q", "--color=no", TESTS]
    try:
        done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, timeout=seconds)
    except subprocess.TimeoutExpired:
        return f"not ended within {seconds:.0f} s", False
    lines = done.stdout.strip().splitlines() or ["pytest did not start"]
    if done.returncode:
        click.echo(done.stdout, err=True)
    return lines[-1].strip("= "), done.returncode == 0


@click.command()
@click.option("--device", type=click.Choice(["cuda", "cpu"]), default="cuda", show_default=True)
@click.option(
    "--numerics",
    "chosen",
    type=click.Choice(get_args(Numerics)),
    multiple=True,
    help="Only the last table, in these.",
)
@click.option("--tests/--no-tests", default=True, help="Run the CUDA tests.", show_default=True)
@click.option(
    "--minutes",
    type=click.FloatRange(0, 600),
    default=9.0,
    show_default=True,
    help="Then what is left is given up.",
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    default=ROOT / "out" / "gpu-check.md",
    help="Where the table is written too; default: out/gpu-check.md.",
)
def main(device: str, chosen: tuple[Numerics, ...], tests: bool, minutes: float, out: Path) -> None:
    """Try the engine on this machine's GPU and print a table of what was found.

    Runs the CUDA tests, finds the row counts that keep their bits, and times a model of
    Llama-3-8B's shape with random weights against plain transformers. That model, which takes 16 GB
    of the folder for temporary files, and the built-in one are then compared with the model card's
    pipeline and timed: in all numerics, with CUDA graphs, in FP8. Needs no Ray and no network.
    `--device cpu` does the same with small models.

    Exit status: 0 all is well; 1 something is not; 2 wrong usage; 3 there is no GPU.
    """
    if device == "cuda" and not torch.cuda.is_available():
        click.echo(
            f"gpu-check: no GPU here: torch {torch.__version__} finds no CUDA device", err=True
        )
        sys.exit(NO_GPU)
    machine = describe(torch.device(device))
    if device == "cuda":
        machine["CUDA"] = torch.version.cuda
    report = Report(time.monotonic() + 60 * minutes)
    said, report.passed = _tests(20 * minutes) if tests else ("not run", True)
    if not chosen:
        report.table(ROW_COUNTS)
        report.lines += report.step("row counts", row_counts, device) or []
        report.table(COMPARED)
        preset = "8b" if device == "cuda" else "small"
        for name in ("grouped", "ungrouped", "long-8k"):
            report.lines += report.step(name, against_transformers, preset, device, name) or []
    report.table(COLUMNS)
    with tempfile.TemporaryDirectory() as folder:
        models = [("tiny", "tiny")]
        if device == "cuda":
            report.step("8B, random", save, "8b", Path(folder), 0, torch.device(device))
            models.insert(0, (folder, "8B, random"))
        for model, name in models:
            for config in _configs(model, device, chosen or get_args(Numerics)):
                report.engine(name, config)
    about = ", ".join(f"{name} {value}" for name, value in machine.items())
    text = "\n".join([f"{about}. CUDA tests: {said}.", *report.lines]) + "\n"
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(text)
    click.echo(text, nl=False)
    sys.exit(0 if report.passed else 1)


if __name__ == "__main__":
    main()
