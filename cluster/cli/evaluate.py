"""The commands `evaluate`, which runs a benchmark, and `verify`, which compares with
Transformers."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, get_args

import click
from click.core import ParameterSource

from cluster.cli.config_flags import SettingsCommand
from cluster.cli.file_options import columns_option
from cluster.cli.messages import warn_default_model
from cluster.cli.options import (
    engine_config,
    engine_options,
    engine_options_beside,
    reject_beside_service,
)
from cluster.cli.terminal import TokenProgress, table, table_console
from cluster.config import split_revision
from cluster.evaluation import report
from cluster.evaluation.contenders import Contender, application, engine, service
from cluster.evaluation.report import save
from cluster.evaluation.run import evaluate as run_evaluation
from cluster.evaluation.suite import Suite
from cluster.evaluation.suites import AUTO, SUITES, with_options
from cluster.evaluation.suites.rewardbench import TieRule

if TYPE_CHECKING:
    from rich.table import Table

    from cluster.engine.parity import VerifyReport, VerifyRow


F = TypeVar("F", bound=Callable[..., Any])


def contender_options(command: F) -> F:
    """Add the options that select the models to evaluate. See `asked_contenders`."""
    for decorate in reversed(
        (
            click.option(
                "--model",
                "models",
                multiple=True,
                metavar="MODEL[@REVISION]",
                help="Model to evaluate: built in, a local folder or a Hub id. Repeatable. [tiny]",
            ),
            click.option(
                "--app", "apps", multiple=True, help="Serve application to evaluate. Repeatable."
            ),
            click.option(
                "--url", "urls", multiple=True, help="Reward service to evaluate. Repeatable."
            ),
            click.option(
                "--api-key",
                envvar="REWARD_API_KEY",
                help="API key of the services. [$REWARD_API_KEY]",
            ),
        )
    ):
        command = decorate(command)
    return command


def asked_contenders(
    models: tuple[str, ...],
    apps: tuple[str, ...],
    urls: tuple[str, ...],
    api_key: str | None,
    **engine_settings: Any,
) -> list[Contender]:
    """Return the contenders that the options name, or `tiny` if they name none.

    Raises:
        UsageError: If engine settings are given that no contender would use.
    """
    context = click.get_current_context()
    given = [
        name
        for name in engine_settings
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    ]
    reject_beside_service(not models and (apps or urls), given)
    if not (models or apps or urls):
        warn_default_model("--model, --url or --app")
    local_models = models or (() if apps or urls else ("tiny",))
    return [
        *(
            engine(engine_config(**split_revision(model), **engine_settings))
            for model in local_models
        ),
        *map(application, apps),
        *(service(url, api_key) for url in urls),
    ]


@click.command(cls=SettingsCommand)
@click.argument("suite", type=click.Choice((AUTO, *SUITES)))
@click.argument("data", nargs=-1, required=True)
@contender_options
@click.option("--by", help="Column that names each row's subset. Suite `pairs` only.")
@columns_option
@click.option(
    "--tie-rule",
    type=click.Choice(get_args(TieRule)),
    help="Give ties no credit (ai2) or half credit (rlhflow). Suite `rewardbench` only. [ai2]",
)
@click.option(
    "--prior",
    multiple=True,
    metavar="DATA",
    help="Prior sets, each named by its split or file. Repeatable. Suite `rewardbench` only.",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="Folder for report.json, report.png and each model's results.jsonl; a run resumes there.",
)
@click.option("--seed", default=0, show_default=True, help="Seed of the bootstrap.")
@click.option("--strict", is_flag=True, help="Stop at the first row that cannot be evaluated.")
@engine_options_beside("model", "revision")
def evaluate(
    suite: str,
    data: tuple[str, ...],
    by: str | None,
    columns: Mapping[str, str] | None,
    tie_rule: TieRule | None,
    prior: tuple[str, ...],
    out: Path | None,
    seed: int,
    strict: bool,
    **options: Any,
) -> None:
    """Compare how often reward models prefer the right response on the benchmark SUITE.

    SUITE `auto` detects the benchmark from the columns, and `pairs` accepts any file of chosen and
    rejected responses. DATA is files (JSON lines, JSON arrays, CSV or Parquet, optionally
    compressed), folders, globs, URLs or Hub datasets (org/name, org/name:split or
    org/name:config:split) with the suite's columns.

    Prints the suite's published metrics, a paired bootstrap of the differences between models, and
    accuracy by length and format. Published results keep the last 2048 tokens of each chat, which
    corresponds to --max-tokens 2048 --truncate left.

    Exit status: 0 done; 1 done, but some rows could not be evaluated; 2 nothing done.
    """
    contenders = asked_contenders(**options)
    chosen: str | Suite = with_options(
        suite, by=by, columns=columns, tie_rule=tie_rule, prior=prior
    )
    with TokenProgress(None) as progress:
        done = run_evaluation(
            chosen,
            data,
            contenders,
            out=out,
            seed=seed,
            strict=strict,
            on_window=lambda name, n: progress.add_rows(n),
        )
    for each in report.tables(done):
        table_console().print(each)
    for line in report.notes(done):
        click.echo(line)
    for line in [*report.refusals(done), *report.identities(done)]:
        click.echo(line, err=True)
    if out is not None:
        save(done, out)
        click.echo(f"wrote report.json, report.png and the results to {out}", err=True)
    sys.exit(1 if done.refused else 0)


@click.command(cls=SettingsCommand)
@engine_options
def verify(**options: Any) -> None:
    """Score a fixed set of chats with the model card's pipeline and with the engine, and compare.

    Token ids must be equal. Rewards must be bitwise equal with `--numerics reference` on a CPU.
    Otherwise they may differ by a few rounding steps, which is checked again in float32. The
    pipeline scores one chat at a time, and the engine scores all in one call. With
    `--quantization`, the command also reports how much quantization changes the rewards.

    Exit status: 0 they agree; 1 they do not; 2 invalid usage, model or config.
    """
    if options["model"] is None:
        warn_default_model()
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
