"""The steps of `gpu-check`, and their order."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import get_args

import click
import torch

from cluster.config import EngineConfig, split_revision
from cluster.errors import ConfigError
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.models import save
from cluster.lab.gpu_check import shared_gpu, speed
from cluster.lab.gpu_check.measurements import (
    RANDOM_8B,
    check_matmul_sizes,
    compare_with_transformers,
)
from cluster.lab.gpu_check.report import Report
from cluster.types import Numerics

ROOT = Path(__file__).resolve().parents[3]
TESTS = (
    "tests/engine/test_gpu.py",
    "tests/engine/test_kernels.py",
    "tests/engine/test_tree_attention.py",
    "tests/emulated_gpu",
)
CPU_TESTS = ("interpreter", "emulated-", "compiles", "hopper", "native", "avx")
"""Parts of the names of the tests in those files that use no GPU."""
GPU_MEMORY_UTILIZATION = 0.92
"""The value in the shipped serve config."""
SPEED_COLUMNS = (
    "workload",
    "candidate",
    "tokens/s",
    "ratio to unbatched",
    "share of the matmul peak",
)
MATMUL_SIZE_COLUMNS = ("layer shape", "batch-invariant matmul sizes", "rejected sizes")


@dataclass(frozen=True, slots=True)
class Options:
    """The options of `reward-cluster gpu-check`, which its help describes."""

    device: str
    model: str | None
    chosen: Sequence[Numerics]
    full: bool
    tests: bool
    vllm: str | None
    minutes: float


def explain_missing_device(device: str) -> str | None:
    """Return an error message if `device` is a GPU that torch does not find."""
    if device == "cpu" or torch.cuda.is_available():
        return None
    if torch.backends.cuda.is_built():  # type: ignore[no-untyped-call]
        remedy = "check the GPU's driver and CUDA_VISIBLE_DEVICES"
    else:
        remedy = "it is a build without CUDA, so install one with CUDA"
    return (
        f"no CUDA device found by torch {torch.__version__}; {remedy}, or pass --device cpu to "
        "run the checks on the CPU"
    )


def run_checks(options: Options) -> tuple[str, bool]:
    """Run the checks, and return the report in Markdown and whether all passed."""
    device = options.device
    report = Report(time.monotonic() + 60 * options.minutes)
    summary, report.passed = (
        _run_tests(30 * options.minutes) if options.tests else ("not run", True)
    )
    with tempfile.TemporaryDirectory() as folder:
        models = _prepare_models(report, options, folder)
        report.add_engine_tables(
            [
                (name, each)
                for name, base in models.items()
                for each in _list_configs(base, options)
            ],
            compares_plans=options.full,
        )
        if device == "cuda":
            _check_shared_gpu(report, *next(iter(models.items())))
        report.start_table(speed.COLUMNS)
        first = next(iter(models.values()))
        report.lines += report.run_step("RL steps", speed.measure_steps, first, options.vllm) or []
    if options.full and not options.chosen:
        report.start_table(MATMUL_SIZE_COLUMNS)
        report.lines += report.run_step("matmul sizes", check_matmul_sizes, device) or []
        report.start_table(SPEED_COLUMNS)
        preset = "8b" if device == "cuda" else "small"
        for name in ("grouped", "ungrouped", "long-8k"):
            rows = report.run_step(name, compare_with_transformers, preset, device, name)
            report.lines += rows or []
    machine = describe_machine(torch.device(device))
    if device == "cuda":
        machine["CUDA"] = torch.version.cuda
    about = ", ".join(f"{name} {value}" for name, value in machine.items())
    return "\n".join([f"{about}. CUDA tests: {summary}.", *report.lines]) + "\n", report.passed


def _prepare_models(report: Report, options: Options, folder: str) -> dict[str, EngineConfig]:
    """Return the configs to check by model name. A random 8B model is saved in `folder`."""
    tiny = EngineConfig(model="tiny", device=options.device)
    shipped = replace(tiny, gpu_memory_utilization=GPU_MEMORY_UTILIZATION)
    if options.model is not None:
        return {options.model: replace(shipped, **split_revision(options.model))}
    if options.device == "cpu":
        return {"tiny": tiny}
    report.run_step(RANDOM_8B, save, "8b", Path(folder), 0, torch.device(options.device))
    return {RANDOM_8B: replace(shipped, model=folder), "tiny": tiny}


def _list_configs(base: EngineConfig, options: Options) -> Iterator[EngineConfig]:
    if not options.full:
        yield from (replace(base, numerics=each) for each in options.chosen or [base.numerics])
        return
    has_fp8 = options.device == "cpu" or torch.cuda.get_device_capability() >= (8, 9)
    for numerics in options.chosen or get_args(Numerics):
        config = replace(base, numerics=numerics)
        yield config
        if numerics == "invariant" and has_fp8:
            yield replace(config, quantization="fp8")


def _check_shared_gpu(report: Report, name: str, config: EngineConfig) -> None:
    report.start_table(shared_gpu.COLUMNS)
    # Measured here, so that the step's own CUDA context counts towards its footprint.
    if result := report.run_step(name, shared_gpu.check_limit, config, shared_gpu.read_used_gib()):
        cells, passed = result
        report.lines.append(f"| {name} | {cells} |")
        report.passed &= passed


def _run_tests(seconds: float) -> tuple[str, bool]:
    """Run the CUDA tests, and return their summary line and whether they passed."""
    if not all((ROOT / path).exists() for path in TESTS):
        raise ConfigError("--tests needs a clone of the repository, which has the tests; omit it")
    selection = f"not ({' or '.join(CPU_TESTS)})"
    command = [sys.executable, "-m", "pytest", "-q", "--color=no", "-k", selection, *TESTS]
    env = os.environ | {"TEST_GPU": "1"}
    try:
        done = subprocess.run(
            command, cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True, timeout=seconds
        )
    except subprocess.TimeoutExpired:
        return f"timed out after {seconds:.0f} s", False
    lines = done.stdout.strip().splitlines() or ["pytest did not start"]
    if done.returncode:
        click.echo(done.stdout, err=True)
    return lines[-1].strip("= "), done.returncode == 0
