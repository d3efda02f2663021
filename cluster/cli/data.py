"""Commands for data files: `score`, `annotate`, `select` and `pairs`."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

import click

from cluster.cli.config_flags import SettingsCommand, given_settings
from cluster.cli.file_options import (
    OutFile,
    by_option,
    columns_option,
    file_arguments,
    rejects_path,
)
from cluster.cli.messages import warn_default_model
from cluster.cli.options import adapter_option, engine_config, engine_options, reject_beside_service
from cluster.cli.terminal import TokenProgress, rows_of, rows_to_show
from cluster.data.groups import Rejects
from cluster.offline.runs import Progress, logged
from cluster.offline.selection import (
    Candidates,
    PairMethod,
    PairRule,
    Selector,
    Threshold,
    TopFraction,
    TopK,
    best_of_n_file,
    dpo_pairs_file,
    sft_chat,
    sft_completion,
)

if TYPE_CHECKING:
    from cluster.offline.annotate import Annotated

patience_option = click.option(
    "--patience-s",
    type=click.FloatRange(min=0, min_open=True),
    default=600.0,
    show_default=True,
    help="Seconds to wait for an unresponsive service.",
)
fields_option = click.option(
    "--field",
    "fields",
    multiple=True,
    metavar="NAME",
    help="Column to send to the service's rules and functions, such as `answer`. Repeatable.",
)


@click.command(cls=SettingsCommand)
@click.argument("source", metavar="IN")
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Output file, written atomically. Use .gz for gzip or .parquet for Parquet. Default: "
    "standard output.",
)
@click.option("--url", help="Use the running service at this HTTP address instead of --model.")
@click.option("--app", help="Use this running Serve application instead of --model.")
@click.option("--api-key", envvar="REWARD_API_KEY", help="API key for --url. [$REWARD_API_KEY]")
@click.option(
    "--per-turn",
    is_flag=True,
    help="Also write the reward after each assistant turn, as `reward_turns`.",
)
@patience_option
@fields_option
@adapter_option
@columns_option
@engine_options
def score(
    source: str,
    out: Path | None,
    url: str | None,
    app: str | None,
    api_key: str | None,
    per_turn: bool,
    patience_s: float,
    fields: tuple[str, ...],
    adapter: str,
    columns: Mapping[str, str] | None,
    **options: Any,
) -> None:
    """Score every row of IN.

    IN is a file, - for stdin, a folder, a glob, a URL or a Hub dataset (org/name:split). Files can
    be JSON lines, a JSON array, CSV or Parquet, and may be compressed.

    \b
    A row has                             and gets
      messages                              reward
      prompt, response                      reward
      prompt, responses                     rewards
      chosen, rejected (and prompt)         chosen_reward, rejected_reward
      input, output_1, output_2, label      chosen_reward, rejected_reward

    A field is a list of messages or a string, under any name that public datasets use (question,
    instruction, completion, ...) or that --columns specifies. A string prompt is one user message;
    a dialogue in the form of HH-RLHF (blank line, "Human:", blank line, "Assistant:") becomes its
    turns; any other string in place of a whole conversation counts as already templated. A row that
    cannot be scored is kept and gets an error (line, item, code, message) instead. If only some of
    its responses fail, their rewards are null and reward_errors explains why.

    Exit status: 0 if every row was scored; 1 if some rows failed (the output is still written); 2
    for invalid usage, model or config (nothing is written).
    """
    service = app if url is None else url
    reject_beside_service(service, given_settings(options))
    config = engine_config(**options) if service is None else None
    if service is not None:
        click.echo(f"Connecting to {service} (waiting up to {patience_s:g} s).", err=True)
    elif options["model"] is None:
        warn_default_model("--model, --url or --app")
    from cluster.offline.score_file import score_file

    with TokenProgress(rows_to_show(source)) as progress:
        report = score_file(
            source,
            out,
            config,
            columns=columns,
            adapter=adapter,
            on_row=lambda row: progress.add_rows(1),
            on_tokens=progress.add_tokens,
            app=app,
            url=url,
            api_key=api_key,
            fields=fields,
            patience_s=patience_s,
            per_turn=per_turn,
        )
    for line in report.lines():
        click.echo(line, err=True)
    sys.exit(1 if report.bad else 0)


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
@patience_option
@click.option(
    "--part-rows",
    type=click.IntRange(min=1),
    default=1024,
    show_default=True,
    help="Rows per checkpoint. An interrupted run loses the parts in progress.",
)
@click.option(
    "--transform",
    "transforms",
    multiple=True,
    metavar="NAME|YAML",
    help="Also write transformed rewards: `centre`, or `{name: clip, parameters: {low: -5}}`.",
)
@adapter_option
@fields_option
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
    arrays, CSV or Parquet, compressed or not, or the name of a Hub dataset (org/name:split). A row
    has `prompt` and `responses`, any number of them; the other formats of `score` work too. Order
    is kept. A response that cannot be scored gets null as its reward and its error in
    `reward_errors`.

    A killed run resumes where it stopped when you repeat the command, and produces identical
    output. Until then, its parts are in the folder OUT.parts. Parts from different data, settings
    or weights are rejected, as is a concurrent run on OUT. Parts of another scoring version
    are scored again.

    Exit status: 0 done; 1 done, but some responses could not be scored; 2 invalid usage, or no row
    could be scored.
    """
    config = engine_config(**options)
    reject_beside_service(app, given_settings(options))
    if fields and app is None:
        raise click.UsageError("--field needs a service with composite rewards; name it with --app")
    if app is None and options["model"] is None:
        warn_default_model("--model or --app")
    click.echo(f"annotate: the rows go to {out}, this run's log to {out}.log", err=True)
    from cluster.data.transforms import parse_step
    from cluster.offline.annotate import annotate_file

    log, n_rows = out.with_name(f"{out.name}.log"), rows_of(source)
    say = logged(partial(click.echo, err=True), log)
    if out.is_file() and not out.with_name(f"{out.name}.parts").exists():
        say(f"{out} already exists; all rows will be scored again to replace it")
    on_terminal = sys.stderr.isatty()  # a terminal shows a progress bar instead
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
            say=say,
        )
    if histogram is not None and report.n_rows > report.n_rejected:
        report.summary.draw(histogram)
    for line in report.lines():
        say(line)
    sys.exit(2 if report.n_rejected == report.n_rows else bool(report.errors))


@click.command()
@file_arguments("broken row", "broken rows")
@by_option
@click.option(
    "--top-k", type=click.IntRange(min=1), metavar="K", help="Keep the top K per prompt. [1]"
)
@click.option(
    "--top-fraction", type=float, metavar="P", help="Keep the top fraction P of all responses."
)
@click.option("--threshold", type=float, metavar="R", help="Keep responses with a reward >= R.")
@click.option("--random", type=int, metavar="SEED", help="Choose at random instead, as a control.")
@click.option(
    "--first-n", type=click.IntRange(min=1), help="Use only the first N responses of a row."
)
@click.option(
    "--min-chars", type=click.IntRange(min=0), default=0, help="Discard shorter responses."
)
@click.option(
    "--forbid", multiple=True, metavar="TEXT", help="Discard responses that contain TEXT."
)
@click.option(
    "--form",
    type=click.Choice(("messages", "completion")),
    default="messages",
    show_default=True,
    help="Output format: messages with a loss mask, or TRL's prompt and completion.",
)
def select(
    source: str,
    out: Path,
    rejects: Path | None,
    strict: bool,
    by: str | None,
    first_n: int | None,
    min_chars: int,
    forbid: tuple[str, ...],
    form: str,
    **rule: Any,
) -> None:
    """Select the best responses of annotated rows as chats to fine-tune on (RAFT, best of n).

    IN has rows {"prompt": ..., "responses": [...], "rewards": [...]}; equal rewards go to the
    first response. A row of OUT:

    \b
      messages    the prompt's messages, then the response as an assistant turn
      loss_mask   one number per message: 1 = train on it and its end-of-turn token, 0 = do not
      reward      the raw reward
      line, index the response's position in IN

    Exit status: 0 done; 1 done, but some rows of IN are broken; 2 nothing kept, nothing written.
    """
    selector = _selector(**rule)
    allowed = Candidates(first_n, min_chars, forbid)
    to_row = sft_chat if form == "messages" else sft_completion
    broken = Rejects(rejects_path(out, rejects), strict)
    report = best_of_n_file(
        source, out, selector=selector, candidates=allowed, to_row=to_row, rejects=broken, by=by
    )
    for line in (*broken.lines(), *report.lines()):
        click.echo(line, err=True)
    sys.exit(1 if report.n_broken else 0)


def _selector(
    top_k: int | None, top_fraction: float | None, threshold: float | None, random: int | None
) -> Selector:
    if sum(rule is not None for rule in (top_k, top_fraction, threshold)) > 1:
        raise click.UsageError("use only one of --top-k, --top-fraction and --threshold")
    if threshold is not None:
        if random is not None:
            raise click.UsageError("--threshold has no random control; use --top-fraction")
        return Threshold(threshold)
    if top_fraction is not None:
        return TopFraction(top_fraction, random)
    return TopK(top_k or 1, random)


@click.command()
@file_arguments("broken row", "broken rows")
@by_option
@click.option(
    "--method",
    type=click.Choice(get_args(PairMethod)),
    default="max_min",
    show_default=True,
    help="How the pair is chosen; see above.",
)
@click.option(
    "--length-penalty",
    type=click.FloatRange(min=0),
    default=0.0,
    show_default=True,
    help="Reward penalty per character, applied when choosing the pair and computing its margin.",
)
@click.option("--seed", type=int, help="Seed of max_uniform. [0]")
@click.option(
    "--min-responses",
    type=click.IntRange(min=2),
    default=2,
    show_default=True,
    help="Drop rows with fewer responses.",
)
def pairs(
    source: str,
    out: Path,
    rejects: Path | None,
    strict: bool,
    by: str | None,
    method: PairMethod,
    length_penalty: float,
    seed: int | None,
    min_responses: int,
) -> None:
    """Make one preference pair from every annotated row, ready for TRL's DPOTrainer.

    IN has rows {"prompt": ..., "responses": [...], "rewards": [...]}; OUT has prompt, chosen and
    rejected as messages, and margin: the difference of their rewards, always above 0.

    \b
      max_min      best and worst
      max_random   best and the first other, as RLHFlow does
      max_uniform  best and one of the others at random
      max_max      best and second best
      random       the first two

    Equal rewards go to the first response. A row whose pair ties, or that has too few responses,
    is dropped and counted.

    Exit status: 0 done; 1 done, but some rows of IN are broken; 2 no pair, nothing written.
    """
    if seed is not None and method != "max_uniform":
        raise click.UsageError("--seed applies only to --method max_uniform")
    rule = PairRule(method, length_penalty, seed or 0, min_responses)
    broken = Rejects(rejects_path(out, rejects), strict)
    report = dpo_pairs_file(source, out, rule, broken, by)
    for line in (*broken.lines(), report.line()):
        click.echo(line, err=True)
    sys.exit(1 if report.n_broken else 0)
