"""`reward-cluster verify`: the engine's rewards beside the plain transformers pipeline's."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from cluster.cli.options import SettingsCommand, engine_config, engine_options
from cluster.cli.terminal import table, table_console

if TYPE_CHECKING:
    from rich.table import Table

    from cluster.engine.parity import VerifyReport, VerifyRow


@click.command(cls=SettingsCommand)
@engine_options
def verify(**options: Any) -> None:
    """Score a fixed set of chats with the model card's pipeline and with the engine, and compare.

    Token ids must be equal. Rewards must be bit-equal with `--numerics reference` on a CPU;
    otherwise they may differ by a few rounding steps, which is checked again in float32. The
    pipeline scores one chat at a time, the engine all in one call. With `--quantization` it also
    says how far that moves the rewards.

    Exit status: 0 they agree; 1 they do not; 2 wrong usage, model or config.
    """
    config = engine_config(**options)
    from cluster.engine.parity import verify as run

    report = run(config)
    console = table_console()
    console.print(_table(report))
    console.print(*_verdict(report), sep="\n", soft_wrap=True, highlight=False)
    sys.exit(0 if report.passed else 1)


def _table(report: VerifyReport) -> Table:
    info = report.info
    numbers = ["tokens", "same ids", "pipeline", "engine", "difference"]
    rows = [[row.name, str(row.n_tokens), *_cells(row)] for row in report.rows]
    if report.quantized is not None:
        numbers.append(f"with {report.quantized.name}")
        for cells, row in zip(rows, report.quantized.rows, strict=True):
            cells.append(row.problem or f"{row.difference:.3g}")
    return table(
        f"{info.model} @ {info.revision}: {info.numerics}, weights {info.dtype}, "
        f"arithmetic {info.compute_dtype}, {info.device}, {info.forward} forward",
        ["chat"],
        numbers,
        rows,
    )


def _cells(row: VerifyRow) -> tuple[str, ...]:
    same_ids = "yes" if row.same_ids else "NO"
    if row.problem is not None:
        return same_ids, row.problem, "", ""
    return same_ids, f"{row.pipeline:.9g}", f"{row.engine:.9g}", f"{row.difference:.3g}"


def _verdict(report: VerifyReport) -> list[str]:
    skipped = [f"not compared: {', '.join(report.skipped)}"]
    verdict = "PASSED" if report.passed else "FAILED"
    return [*report.findings, *(skipped if report.skipped else []), verdict]
