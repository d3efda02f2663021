"""Evaluation runs, which score the same items with every model and build the reports.

Every row yields one `Judged`, `LeftOut` or `Refusal`, in order. A response that cannot be scored
excludes its row for that model only and never counts as incorrect. Models are compared on the units
that both have. A temporary failure, such as an unavailable service, aborts the run. With an output
folder, each window is saved before the next is scored, and the same command resumes the run.
"""

from __future__ import annotations

import gc
import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import chain, combinations, islice
from pathlib import Path
from typing import NamedTuple

from cluster.config import EngineConfig
from cluster.data.jsonl import output_lock
from cluster.data.reader import FIRST_ROWS
from cluster.data.results import Scorer
from cluster.errors import ConfigError, InvalidInput, RewardError
from cluster.evaluation import bootstrap
from cluster.evaluation.bootstrap import Comparison, Interval
from cluster.evaluation.contenders import Contender as Contender
from cluster.evaluation.contenders import application as application
from cluster.evaluation.contenders import engine as engine
from cluster.evaluation.contenders import service as service
from cluster.evaluation.layouts import find_duplicate_files
from cluster.evaluation.result_log import NAME, ResultLog
from cluster.evaluation.scoring import WINDOW, items, judge
from cluster.evaluation.sources import SourcedRow, data_digest, read
from cluster.evaluation.style_bias import StyleReport, style_report
from cluster.evaluation.suite import Judged, LeftOut, Refusal, Suite, SuiteReport, Verdict
from cluster.evaluation.suites import AUTO, make_suite, recognise
from cluster.offline.manifest import ENGINE_FREE, claim
from cluster.offline.scorers import identify_scorer
from cluster.types import Conversation, Score, Stored

LONGEST_FOLDER = 200
"""Maximum bytes of a folder name. File systems allow 255."""

REPORT_FORMAT = 2
"""Format 2 adds `scoring_version` and `skipped_files` to report.json. An output folder keeps the
format it started with, so that a resumed run ends with the same bytes as an uninterrupted one."""

OnWindow = Callable[[str, int], object]
"""Called with a model's name and the number of rows that were just evaluated."""


@dataclass(frozen=True, slots=True)
class ModelResult(Stored):
    """The results of one model on a suite.

    Attributes:
        identity: The model, revision and numerics that produced the rewards.
        interval: The bootstrap confidence interval of the score.
        truncated: Number of items with a truncated conversation.
        judged: The scored items.
        refused: The rows that could not be evaluated.
        was_finished: Whether an earlier run had already evaluated every row.
        scoring_version: The scoring version of all rewards.
        upgrade_note: What happened to stored results of another scoring version, or "".
    """

    name: str
    identity: dict[str, str]
    report: SuiteReport
    interval: Interval | None
    style: StyleReport
    truncated: int
    judged: tuple[Judged, ...] = field(repr=False)
    refused: tuple[Refusal, ...] = field(repr=False)
    was_finished: bool = False
    scoring_version: int = 1
    upgrade_note: str = ""


@dataclass(frozen=True, slots=True)
class Evaluation(Stored):
    """The results of all models on a suite.

    Attributes:
        n_rows: Number of rows in the data.
        n_left_out: Number of rows that the suite does not count.
        skipped_files: Files that repeat the items of other files.
        report_format: The format of report.json. See `REPORT_FORMAT`.
    """

    suite: str
    title: str
    data: tuple[str, ...]
    n_rows: int
    n_left_out: int
    seed: int
    models: tuple[ModelResult, ...]
    comparisons: tuple[Comparison, ...]
    skipped_files: tuple[str, ...] = ()
    report_format: int = REPORT_FORMAT

    @property
    def refused(self) -> list[Refusal]:
        """The rows that any model could not evaluate, listed once per reason."""
        by_message = {str(one): one for model in self.models for one in model.refused}
        return list(by_message.values())


def evaluate(
    suite: str | Suite,
    data: str | Path | Sequence[str | Path],
    models: Sequence[str | EngineConfig | Contender],
    *,
    out: Path | None = None,
    seed: int = 0,
    resamples: int = bootstrap.RESAMPLES,
    strict: bool = False,
    window: int = WINDOW,
    on_window: OnWindow = lambda name, n: None,
) -> Evaluation:
    """Evaluate reward models on a benchmark and compare them.

    Args:
        suite: A suite name, `auto` to detect it from the first row, or a `Suite` with options.
        data: Files, folders, globs, URLs or Hub datasets.
        models: Model names, model folders, engine configs or `Contender` objects.
        out: Folder for the results, from which a killed run resumes. None stores nothing.
        seed: Seed of the bootstrap.
        resamples: Number of bootstrap resamples.
        strict: Whether to stop at the first row that cannot be evaluated.
        window: Conversations per scorer call.
        on_window: Called with a model's name and the number of rows that were just evaluated.

    Raises:
        InvalidInput: If no row can be evaluated.
        ConfigError: If `out` holds a different evaluation.
    """
    sources = [str(one) for one in ([data] if isinstance(data, str | Path) else data)]
    contenders = [_contender(one) for one in models]
    names = [one.name for one in contenders]
    if not names:
        raise ConfigError("an evaluation needs at least one model")
    if twice := sorted({name for name in names if names.count(name) > 1}):
        raise ConfigError(f"{', '.join(twice)} is given twice; give each model once")
    if isinstance(suite, Suite):
        chosen = suite
    else:
        chosen = recognise(_rows(sources)) if suite == AUTO else make_suite(suite)
    made_from = {"suite": chosen.name, "data": data_digest(sources)} | chosen.settings()
    report_format = REPORT_FORMAT
    with ExitStack() as stack:
        if out is not None:
            stack.enter_context(output_lock(out))
            report_format = _read_version(out, "report_format") or REPORT_FORMAT
            claim(out, made_from | {"report_format": report_format})
        _check_rows(chosen, sources)

        def run(one: Contender, keep_finished: bool) -> _Outcome:
            outcome = _run(one, chosen, sources, out, strict, window, on_window, keep_finished)
            if one.in_process:
                gc.collect()
            return outcome

        outcomes = [run(one, keep_finished=True) for one in contenders]
        if len({outcome.scoring_version for outcome in outcomes}) > 1:
            outcomes = [
                run(one, keep_finished=False) if outcome.outdated else outcome
                for one, outcome in zip(contenders, outcomes, strict=True)
            ]
    done = tuple(
        _result(one, chosen, outcome, seed, resamples)
        for one, outcome in zip(contenders, outcomes, strict=True)
    )
    verdicts = outcomes[0].verdicts
    return Evaluation(
        chosen.name,
        chosen.title,
        tuple(sources),
        len(verdicts),
        sum(isinstance(one, LeftOut) for one in verdicts),
        seed,
        done,
        tuple(_comparisons(chosen, done, seed, resamples)),
        tuple(find_duplicate_files(sources)),
        report_format,
    )


def _contender(model: str | EngineConfig | Contender) -> Contender:
    if isinstance(model, Contender):
        return model
    return engine(EngineConfig(model=model) if isinstance(model, str) else model)


def _rows(sources: Sequence[str]) -> Iterator[SourcedRow]:
    duplicates = set(find_duplicate_files(sources))
    return chain.from_iterable(read(source, duplicates) for source in sources)


def _check_rows(suite: Suite, sources: Sequence[str]) -> None:
    """Raise InvalidInput if none of the first rows is valid. This needs no model."""
    first = list(islice(items(suite.rows(_rows(sources)), suite), FIRST_ROWS))
    refused = [one for one in first if isinstance(one, Refusal)]
    if refused and len(refused) == len(first):
        which = "" if len(first) < FIRST_ROWS else "first "
        raise InvalidInput(
            f"none of the {which}{len(first)} rows can be judged as {suite.title}; "
            f"{refused[0].source}, line {refused[0].number}: {refused[0].error.message}"
        )


class _Outcome(NamedTuple):
    """One model's verdicts. They are `outdated` if it now has another scoring version."""

    identity: dict[str, str]
    verdicts: list[Verdict]
    was_finished: bool
    scoring_version: int
    upgrade_note: str
    outdated: bool = False


def _run(
    one: Contender,
    suite: Suite,
    sources: Sequence[str],
    out: Path | None,
    strict: bool,
    window: int,
    on_window: OnWindow,
    keep_finished: bool,
) -> _Outcome:
    """Judge the rows that have no stored result of the model's scoring version.

    With `keep_finished`, complete results of another scoring version are returned unchanged.
    """
    pending = items(suite.rows(_rows(sources)), suite)
    score = one.load()
    identity, version = identify_scorer(score)
    verdicts: list[Verdict] = []
    log = None
    if out is not None:
        folder = _folder(out, one.name)
        manifest = {"name": one.name, **one.made_from, "identity": identity}
        stored_version = _read_version(folder, "scoring_version") or version
        claim(folder, manifest | {"scoring_version": stored_version}, free=ENGINE_FREE)
        log = ResultLog(folder / NAME, stored_version)
        if stored_version != version:
            if keep_finished and (
                stored := log.replay_all(items(suite.rows(_rows(sources)), suite))
            ):
                if strict:
                    _raise_first_failure(stored)
                note = (
                    f"these finished results have scoring version {stored_version}; give another "
                    f"output folder to evaluate with version {version}"
                )
                return _Outcome(identity, stored, True, stored_version, note, outdated=True)
            # The log is emptied first, so that a kill cannot leave old rows under the new version.
            log.restart(version)
            free = (*ENGINE_FREE, "scoring_version")
            claim(folder, manifest | {"scoring_version": version}, free=free)
        verdicts += log.replay(pending)
        if strict:
            _raise_first_failure(verdicts)
        on_window(one.name, len(verdicts))
    n_known = len(verdicts)
    for window_verdicts in judge(pending, _pin_version(score, version), window):
        if log is not None:
            log.append(window_verdicts, suite)
        if strict:
            _raise_first_failure(window_verdicts)
        verdicts += window_verdicts
        on_window(one.name, len(window_verdicts))
    note = "" if log is None else log.describe_rescoring()
    return _Outcome(identity, verdicts, n_known == len(verdicts), version, note)


def _raise_first_failure(verdicts: Sequence[Verdict]) -> None:
    """Raise InvalidInput for the first row that could not be evaluated, if there is one."""
    for verdict in verdicts:
        if isinstance(verdict, Refusal):
            raise InvalidInput(f"{verdict}; stopped because of --strict")


def _read_version(folder: Path, key: str) -> int | None:
    """Return a version from the manifest: 1 if it predates the key, and None for a new folder."""
    manifest = folder / "made_from.json"
    return json.loads(manifest.read_text()).get(key, 1) if manifest.exists() else None


def _pin_version(score: Scorer, version: int) -> Scorer:
    """Wrap a scorer so that the evaluation stops if its service is upgraded meanwhile."""

    def checked(conversations: Sequence[Conversation]) -> Sequence[Score | RewardError]:
        results = score(conversations)
        if any(isinstance(one, Score) and one.scoring_version != version for one in results):
            raise ConfigError("the scoring version changed during the evaluation; run it again")
        return results

    return checked


def _folder(out: Path, name: str) -> Path:
    """Return a model's folder. A digest is appended if its name is taken or unusable."""
    plain = "".join(c if c.isalnum() or c in "-_." else "_" for c in name).strip("._")
    digest = sha256(name.encode()).hexdigest()[:8]
    if not plain or len(plain.encode()) > LONGEST_FOLDER:
        return out / f"{plain[-LONGEST_FOLDER // 4 :]}-{digest}".strip("-")
    owner = out / plain / "made_from.json"
    if owner.exists() and json.loads(owner.read_text()).get("name", name) != name:
        return out / f"{plain}-{digest}"
    return out / plain


def _result(
    one: Contender,
    suite: Suite,
    outcome: _Outcome,
    seed: int,
    resamples: int,
) -> ModelResult:
    verdicts = outcome.verdicts
    judged = tuple(v for v in verdicts if isinstance(v, Judged))
    refused = tuple(v for v in verdicts if isinstance(v, Refusal))
    if not judged:
        reason = f", the first because: {refused[0]}" if refused else ""
        raise InvalidInput(
            f"none of the {len(verdicts)} rows can be judged as {suite.title} by {one.name}{reason}"
        )
    return ModelResult(
        one.name,
        outcome.identity,
        suite.report(judged),
        bootstrap.interval(suite.strata(judged), seed, resamples),
        style_report(judged),
        sum(v.truncated for v in judged),
        judged,
        refused,
        outcome.was_finished,
        outcome.scoring_version,
        outcome.upgrade_note,
    )


def _comparisons(
    suite: Suite, done: Sequence[ModelResult], seed: int, resamples: int
) -> Iterator[Comparison]:
    strata = [(one.name, suite.strata(one.judged)) for one in done]
    for a, b in combinations(strata, 2):
        comparison = bootstrap.compare(b, a, seed, resamples)
        if comparison is not None:
            yield comparison
