"""The Markdown report of `gpu-check`.

Each load is measured in a separate process, because some CUDA errors make the device unusable for
the rest of a process.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import astuple
from multiprocessing import active_children, get_context
from typing import Any, TypeVar

import click

from cluster.config import EngineConfig
from cluster.lab.gpu_check.measurements import CHAT_TOKENS, PlanResult, measure
from cluster.threads import limit_torch_threads

ENGINE_COLUMNS = (
    "model",
    "settings",
    "agrees with plain Transformers",
    "bitwise equal alone, shared and cached",
    "tokens/s",
    "share of the matmul peak",
    f"latency for {CHAT_TOKENS} tokens",
    "execution plan",
)
MEMORY_COLUMNS = (
    "model",
    "settings",
    "GiB in use after loading",
    "GiB reserved but unused",
    "GiB of prefix cache",
    "GiB reserved at the peak",
)
CHECK_COLUMNS = ("model", "settings", "seconds of each self-check")
FALLBACK_COLUMNS = ("model", "settings", "fallback")

T = TypeVar("T")


def _run_in_subprocess(deadline: float, work: Callable[..., T], *arguments: Any) -> T:
    """Return the result of `work` from a new process, or raise TimeoutError at `deadline`."""
    if (left := deadline - time.monotonic()) > 0:
        with ProcessPoolExecutor(1, get_context("spawn"), limit_torch_threads) as pool:
            try:
                return pool.submit(work, *arguments).result(left)
            except TimeoutError:
                for process in active_children():
                    process.kill()
    raise TimeoutError("the time limit was reached; increase --minutes")


class Report:
    """Collects the Markdown tables. A failed step becomes a row, and the other steps still run."""

    def __init__(self, deadline: float) -> None:
        self._deadline = deadline
        self.lines: list[str] = []
        self._fallbacks: list[str] = []
        self._checks: list[str] = []
        self._memory: list[str] = []
        self.passed = True

    def start_table(self, columns: Sequence[str]) -> None:
        self.lines += ["", f"| {' | '.join(columns)} |", "|---" * len(columns) + "|"]

    def run_step(self, cells: str, work: Callable[..., T], *arguments: Any) -> T | None:
        """Run `work` in a subprocess and return its result, or None if it fails.

        A failure adds a table row with the label `cells` and the error.
        """
        click.echo(f"Running: {cells}", err=True)
        try:
            return _run_in_subprocess(self._deadline, work, *arguments)
        except Exception as error:  # A new device can fail in any way.
            cause = str(error).strip().partition("\n")[0]
            self.lines.append(f"| {cells} | {type(error).__name__}: {cause} |")
            self.passed = False
            return None

    def add_engine_tables(
        self, configs: Sequence[tuple[str, EngineConfig]], compares_plans: bool
    ) -> None:
        """Measure each (model name, config), and add the tables of its results.

        Args:
            compares_plans: Whether a load in the default numerics also measures its other plans.
        """
        self.start_table(ENGINE_COLUMNS)
        for name, config in configs:
            is_default = config.numerics == "invariant" and not config.quantization
            self._add_engine_rows(name, config, compares_plans and is_default)
        for columns, rows in (
            (MEMORY_COLUMNS, self._memory),
            (CHECK_COLUMNS, self._checks),
            (FALLBACK_COLUMNS, self._fallbacks),
        ):
            if rows:
                self.start_table(columns)
                self.lines += rows

    def _add_engine_rows(self, name: str, config: EngineConfig, compares_plans: bool) -> None:
        settings = filter(None, (config.numerics, config.quantization))
        cells = f"{name} | {', '.join(settings)}"
        result = self.run_step(cells, measure, name, config, compares_plans)
        if result is None:
            return
        for plan in result.plans:
            self._add_plan_row(f"{cells}, {plan.change}" if plan.change else cells, plan)
        if result.memory is not None:
            sizes = " | ".join(f"{gib:.2f}" for gib in astuple(result.memory))
            self._memory.append(f"| {cells} | {sizes} |")
        if result.check_s:
            times = ", ".join(f"{check} {s:.2f}" for check, s in result.check_s.items())
            self._checks.append(f"| {cells} | {times} |")

    def _add_plan_row(self, cells: str, plan: PlanResult) -> None:
        invariant = {True: "yes", False: "NO", None: ""}[plan.is_invariant]
        self.lines.append(
            f"| {cells} | {plan.verified} | {invariant} | {plan.tokens_per_s:,.0f} "
            f"| {plan.peak_share:.0%} | {1000 * plan.chat_s:.1f} ms | {plan.execution_plan} |"
        )
        self._fallbacks += [f"| {cells} | {fallback} |" for fallback in plan.fallbacks]
        if not plan.passed:
            self.passed = False
