"""`reward-cluster annotate`: rewards for a whole data set, on every node, resumable."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from cluster.cli.options import (
    OutFile,
    SettingsCommand,
    adapter_option,
    columns_option,
    engine_config,
    engine_options,
    file_arguments,
    given_settings,
    refuse_beside_service,
    rejects_path,
)
from cluster.cli.terminal import TokenProgress, rows_of
from cluster.rlhf.runs import Progress, logged

if TYPE_CHECKING:
    from cluster.rlhf.annotate import Annotated


@click.command(cls=SettingsCommand)
@file_arguments("row that cannot be scored", "rows that cannot be scored")
@click.option("--histogram", type=OutFile(), help="Histogram of the rewards: .png, .svg or .pdf.")
@click.option(
    "--engines", type=click.IntRange(min=1), help="Number of engines. [one per GPU, else one]"
)
@click.option(
    "--address",
    default="local",
    show_default=True,
    help="Ray cluster; `auto` joins the one on this machine.",
)
@click.option("--app", help="Use this running Serve application instead of new engines.")
@click.option(
    "--patience-s",
    type=click.FloatRange(min=0, min_open=True),
    default=600.0,
    show_default=True,
    help="Seconds to wait for an unresponsive service.",
)
@click.option(
    "--part-rows",
    type=click.IntRange(min=1),
    default=1024,
    show_default=True,
    help="Rows per part: at most so many are scored again after a kill.",
)
@click.option(
    "--transform",
    "transforms",
    multiple=True,
    metavar="NAME|YAML",
    help="Also write transformed rewards: `centre`, or `{name: clip, parameters: {low: -5}}`.",
)
@adapter_option
@click.option(
    "--field",
    "fields",
    multiple=True,
    metavar="NAME",
    help="Field of each row that the rules and functions of --app need, such as `answer`.",
)
@columns_option
@engine_options
def annotate(
    source: str,
    out: Path,
    rejects: Path | None,
    strict: bool,
    histogram: Path | None,
    engines: int | None,
    address: str,
    app: str | None,
    patience_s: float,
    part_rows: int,
    transforms: tuple[str, ...],
    adapter: str,
    fields: tuple[str, ...],
    columns: Mapping[str, str] | None,
    **options: Any,
) -> None:
    """Score every response of every row of IN and write the rows with `rewards` to OUT: JSON lines,
    or Parquet if OUT ends in .parquet.

    IN is a file, a folder, a glob or a URL (s3://, gs://, hdfs://, file://) of JSON lines, JSON
    arrays, CSV or Parquet, compressed or not, or the name of a hub data set (org/name:split). A row
    has `prompt` and `responses`, any number of them; the other formats of `score` work too. Order
    is kept. A response that cannot be scored gets null as its reward and its error in
    `reward_errors`.

    A killed run resumes where it stopped when you give the command again, and ends with the same
    bytes; until then its parts are in the folder OUT.parts. Parts made from other data, settings or
    weights are refused, and so is a second run on the same OUT.

    Exit status: 0 done; 1 done, but some responses could not be scored; 2 wrong usage, or nothing
    could be scored.
    """
    config = engine_config(**options)
    refuse_beside_service(app, given_settings(options))
    if fields and app is None:
        raise click.UsageError("--field is for a service with several rewards; name it with --app")
    click.echo(f"annotate: the rows go to {out}, this run's log to {out}.log", err=True)
    from cluster.data.transforms import parse_step
    from cluster.rlhf.annotate import annotate_file

    log, n_rows = out.with_name(f"{out.name}.log"), rows_of(source)
    say = logged(partial(click.echo, err=True), log)
    if out.is_file() and not out.with_name(f"{out.name}.parts").exists():
        say(f"{out} is there already, as after a finished run; all is scored anew to replace it")
    on_terminal = sys.stderr.isatty()  # it has a bar
    rows = Progress(logged(lambda _: None, log) if on_terminal else say, "scored row", n_rows)

    def on_resume(n_done: int) -> None:
        say(f"resuming after the {n_done} rows already done")
        rows.skip(n_done)

    def on_row(row: Annotated) -> None:
        progress.add_rows(1, row.n_tokens)
        rows.add()

    with TokenProgress(n_rows) as progress:
        report = annotate_file(
            source,
            out,
            config,
            columns=columns,
            app=app,
            patience_s=patience_s,
            rejects=rejects_path(out, rejects),
            strict=strict,
            engines=engines,
            address=address,
            part_rows=part_rows,
            transforms=list(map(parse_step, transforms)),
            adapter=adapter,
            fields=fields,
            on_resume=on_resume,
            on_row=on_row,
        )
    if histogram is not None and report.n_rows > report.n_rejected:
        report.summary.draw(histogram)
    for line in report.lines():
        say(line)
    sys.exit(2 if report.n_rejected == report.n_rows else bool(report.errors))
