"""Scores a stream of rows, in order, and adds the rewards or an error to each."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from cluster.config import TransformConfig
from cluster.data.files.columns import Columns
from cluster.data.files.cut_off_marks import with_marks
from cluster.data.files.formats import (
    REWARD_COLUMNS,
    RowQuery,
    ask_of,
    find_reference_columns,
    guess_reward_columns,
)
from cluster.data.files.image_paths import with_absolute_paths
from cluster.data.files.jsonl import BrokenRow, Row
from cluster.data.files.row_reports import (
    make_report,
    prefix_with_field,
    with_report,
    without_report,
)
from cluster.data.files.saved_tools import call_queries
from cluster.data.files.scored_columns import with_record
from cluster.data.group_ids import GroupId, read_group_id
from cluster.data.results import catch_invalid
from cluster.data.trainer_values import STEP, add_trainer_values
from cluster.data.transforms import record
from cluster.errors import InvalidInput, RewardError
from cluster.offline.adjacent_groups import join_groups
from cluster.offline.row_fields import read_columns, read_named_fields
from cluster.rewards.groups import make_incomplete_error
from cluster.types import Component, Score, Step

WINDOW = 1024
"""The approximate number of a file's conversations per call. It keeps a slow judge busy, and bounds
memory use."""
_TRUNCATED_COLUMN = "reward_truncated"
_ERRORS_COLUMN = "reward_errors"
_BREAKDOWN_COLUMNS = {
    "reward_objectives": "objectives",
    "reward_steps": "steps",
    "reward_components": "components",
}
"""The output columns that break a reward down (by objective, reasoning step or component), each
mapped to the `Score` field that it is copied from."""
DETAIL_COLUMNS = (_TRUNCATED_COLUMN, *_BREAKDOWN_COLUMNS)
_TURNS_COLUMN = "reward_turns"
_DETAILS_AND_ERRORS = (_TRUNCATED_COLUMN, _ERRORS_COLUMN, _TURNS_COLUMN, *_BREAKDOWN_COLUMNS)
_TRANSFORMED_COLUMNS = frozenset(f"transformed_{name}" for name in REWARD_COLUMNS)


@dataclass(frozen=True, slots=True)
class ScoredRow:
    """An input row after scoring, with its rewards or its errors.

    Attributes:
        number: The row's line number in the input.
        value: The row as it is written.
        error: The reason why the row has no rewards, if it has none.
        unscored: The errors of individual responses. Each message names its response.
        rewards: The rewards of the responses that were scored, in order.
    """

    number: int
    value: dict[str, Any]
    error: RewardError | None = None
    unscored: tuple[RewardError, ...] = ()
    rewards: tuple[float, ...] = ()

    @property
    def errors(self) -> tuple[RewardError, ...]:
        """The row's error if it has no rewards, or else the errors of its unscored responses."""
        return self.unscored if self.error is None else (self.error,)


def score_rows(
    rows: Iterable[Row | BrokenRow],
    score: Callable[..., Sequence[Score | RewardError]],
    window: int = WINDOW,
    columns: Columns | None = None,
    fields: Sequence[str] = (),
    transforms: Sequence[TransformConfig] = (),
    groups: str | None = None,
    sends_groups: bool = False,
    named: Sequence[str] = (),
    has_model: bool = False,
    sends_marks: bool = False,
    step: int | None = None,
) -> Iterator[ScoredRow]:
    """Yield every row once, in order, with either its rewards or an `error`.

    Other fields are unchanged, except that the rewards and errors of an earlier run are replaced.
    If the row has its own `error` column, the new error is named `reward_error`. A failed response
    among several gets a null reward and an entry in `reward_errors`. If all fail, the row gets an
    `error`.

    Args:
        rows: The input rows.
        score: A function that returns a score or an error for each conversation.
        window: The approximate number of conversations per call of `score`, which bounds memory
            use.
        columns: The dataset's names for the standard columns, such as {"prompt": "question"}.
        fields: Further columns that `score` receives with each conversation, such as `answer`.
        transforms: Post-processing steps, such as clipping or normalization, that are applied to
            the new rewards of each row separately.
        groups: A column in which every row must have a group id.
        sends_groups: Whether `score` has group rewards. A group is then one row, or the
            neighbouring rows with the same id in `groups`.
        named: The fields that the service's settings name; see `row_fields`.
        has_model: Whether a model or judge scores, which must not miss an image or options.
        sends_marks: Whether `score` has rules or functions, which read the mark of a cut-off
            response as the field `finish_reason`.
        step: The training step, for the functions that name it.
    """
    pending: list[tuple[Row | BrokenRow, RowQuery | RewardError]] = []
    references: set[str] = set()
    n_conversations = 0
    ids: list[GroupId] = []

    def parse(row: Mapping[str, Any]) -> RowQuery:
        query = parse_row(row, columns, groups, has_model, (*fields, *named))
        if sends_marks:
            query.parts.get_cut_off()
        return query

    def list_fields(row: Row, query: RowQuery) -> list[Mapping[str, Any]]:
        values = read_named_fields(row.value, named, query.fields, columns)
        values |= read_columns(row.value, fields)
        shared = add_trainer_values(values, {} if step is None else {STEP: step})
        cut_off = query.parts.get_cut_off() if sends_marks else ()
        return with_marks([shared] * len(query.conversations), cut_off)

    def flush() -> Iterator[ScoredRow]:
        return _score_window(pending, score, columns, list_fields, references, transforms, ids)

    for members in join_groups(rows, groups if sends_groups else None):
        for row in members:
            query: RowQuery | InvalidInput
            if isinstance(row, BrokenRow):
                query = InvalidInput(row.reason)
            else:
                query = catch_invalid(parse, row.value)
                if isinstance(query, RowQuery) and query.has_media:
                    row = with_absolute_paths(row, columns)
                    query = catch_invalid(parse, row.value)
                if isinstance(query, RowQuery):
                    references |= find_reference_columns(row.value, query)
            pending.append((row, query))
            n_conversations += len(query.conversations) if isinstance(query, RowQuery) else 0
        if sends_groups:
            name = f"line {members[0].number}"  # A line of ms-swift's log has several rows.
            ids += [f"{name}, row {len(ids)}" if name in ids else name] * len(members)
        if n_conversations >= window or len(pending) >= window:
            yield from flush()
            pending = []
            n_conversations = 0
            ids = []
    yield from flush()


def parse_row(
    row: Mapping[str, Any],
    columns: Columns | None,
    groups: str | None = None,
    has_model: bool = False,
    sent: Sequence[str] = (),
) -> RowQuery:
    """Return a row's conversations, or raise InvalidInput. `sent` names its fields."""
    if groups is not None:
        read_group_id(row, groups)
    return ask_of(row, columns, has_model, sent)


def _reject_reference(
    query: RowQuery | RewardError, references: set[str]
) -> RowQuery | RewardError:
    if isinstance(query, RowQuery) and query.column in references:
        return InvalidInput(
            f"the row has no model output to score (`{query.column}` is the reference in other "
            "rows, so it is taken as the expected answer here too). Add the model's response to "
            "the row, or select the response column with --columns response=NAME"
        )
    return query


def _score_window(
    pending: Sequence[tuple[Row | BrokenRow, RowQuery | RewardError]],
    score: Callable[..., Sequence[Score | RewardError]],
    columns: Columns | None,
    list_fields: Callable[[Row, RowQuery], list[Mapping[str, Any]]],
    references: set[str],
    transforms: Sequence[TransformConfig],
    ids: Sequence[GroupId],
) -> Iterator[ScoredRow]:
    pending = [(row, _reject_reference(query, references)) for row, query in pending]
    if ids:
        members = list(zip(ids, pending, strict=True))
        lost = {
            id_: make_incomplete_error(q) for id_, (_, q) in members if isinstance(q, RewardError)
        }
        pending = [
            (row, lost.get(id_, q) if isinstance(q, RowQuery) else q) for id_, (row, q) in members
        ]
    queries = [query if isinstance(query, RowQuery) else None for _, query in pending]
    if ids:
        sent = [id_ for id_, q in zip(ids, queries, strict=True) if q for _ in q.conversations]
        score = partial(score, groups=sent)
    fields = [
        each
        for row, query in pending
        if isinstance(row, Row) and isinstance(query, RowQuery)
        for each in list_fields(row, query)
    ]
    if any(fields):
        score = partial(score, fields=fields)
    for (row, query), results in zip(pending, call_queries(queries, score), strict=True):
        if isinstance(row, BrokenRow) or isinstance(query, RewardError):
            assert isinstance(query, RewardError)
            stale = () if isinstance(row, BrokenRow) else guess_reward_columns(row.value, columns)
            yield _add_error(row, query, None, stale)
        else:
            yield _add_rewards(row, query, results, transforms, columns)


def _add_rewards(
    row: Row,
    query: RowQuery,
    results: Sequence[Score | RewardError],
    transforms: Sequence[TransformConfig],
    columns: Columns | None,
) -> ScoredRow:
    labelled = list(zip(query.fields, results, strict=True))
    failed = [(field, result) for field, result in labelled if isinstance(result, RewardError)]
    if failed and (query.keys != ("rewards",) or len(failed) == len(results)):
        field, error = failed[0]
        return _add_error(row, error, field, query.keys)
    kept = _drop_earlier_results(without_report(row.value))
    output = query.build_output([r.reward if isinstance(r, Score) else None for r in results])
    if any(isinstance(r, Score) and r.truncated for r in results):
        output[_TRUNCATED_COLUMN] = True
    for column, name in _BREAKDOWN_COLUMNS.items():
        values = [_to_json(getattr(result, name, None)) for result in results]
        if any(values):
            output[column] = values if len(values) > 1 else values[0]
    turns = [list(r.turn_rewards) if isinstance(r, Score) else None for r in results]
    if any(turns):
        output[_TURNS_COLUMN] = turns if len(turns) > 1 or query.keys == ("rewards",) else turns[0]
    if failed:
        output[_ERRORS_COLUMN] = [make_report(row.number, error, field) for field, error in failed]
    if transforms:
        output = record(output, transforms)
    unscored = tuple(prefix_with_field(f, e) for f, e in failed)
    rewards = tuple(r.reward for r in results if isinstance(r, Score))
    value = with_record(kept | output, query.keys[0], columns)
    return ScoredRow(row.number, value, None, unscored, rewards)


def _to_json(parts: Mapping[str, float | Component] | Sequence[Step] | None) -> Any:
    """Convert the breakdown of a reward to JSON values, or return None if it is empty.

    `parts` holds the outputs of a multi-objective model, the step rewards of a process reward
    model, or the components of a composite reward.
    """
    if isinstance(parts, Mapping):
        values = parts.items()
        return {k: v.record() if isinstance(v, Component) else v for k, v in values} or None
    return [asdict(step) for step in parts or ()] or None


def _add_error(
    row: Row | BrokenRow, error: RewardError, field: str | None, stale: Sequence[str]
) -> ScoredRow:
    """Add the error to the row, and remove the rewards of any earlier run."""
    value = {"text": row.text} if isinstance(row, BrokenRow) else row.value
    kept = _drop_earlier_results(value, stale)
    report = make_report(row.number, error, field)
    return ScoredRow(row.number, with_report(kept, report), prefix_with_field(field, error))


def _drop_earlier_results(
    row: Mapping[str, Any], reward_columns: Sequence[str] = ()
) -> dict[str, Any]:
    """Return `row` without the results of an earlier scoring run.

    This removes `reward_columns`, and the columns with reward details, per-response errors and
    post-processed rewards.
    """
    stale = {*reward_columns, *_DETAILS_AND_ERRORS}
    if not _TRANSFORMED_COLUMNS.isdisjoint(row):  # otherwise `transforms` is the dataset's column
        stale |= {*_TRANSFORMED_COLUMNS, "transforms"}
    return {key: value for key, value in row.items() if key not in stale}
