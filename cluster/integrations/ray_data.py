"""A reward processor for Ray Data, in the style of `ray.data.llm.build_processor`.

    scored = build_processor(RewardProcessorConfig())(dataset)

After `preprocess`, each row is read as by `score`, and must have one response. The processor adds
`reward`, which is null if the row cannot be scored, and `reward_error`, which is otherwise "".

Ray's `ServeDeploymentProcessorConfig(deployment_name="Ingress", app_name="reward")` can call the
same service, one row per request, if each row has `method="score_row"`. See ray/data/llm.py and
ray/llm/_internal/batch/stages/serve_deployment_stage.py in Ray 2.60.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from cluster.data.conversation import append_response
from cluster.data.files.arrow_rows import build_row_decoder, drop_tool_nulls
from cluster.data.files.cut_off_marks import with_marks
from cluster.data.files.formats import RowQuery, ask_of
from cluster.data.files.saved_tools import call_queries
from cluster.data.results import catch_invalid, valid_items, with_errors
from cluster.data.reward_log import get_reward_log
from cluster.errors import (
    IncompleteInput,
    InvalidInput,
    NotFinite,
    RewardError,
    ScoringFailed,
    UnknownAdapter,
)
from cluster.integrations.service import hook_service
from cluster.types import Score

if TYPE_CHECKING:
    import pyarrow as pa
    from ray.data import Dataset

Row = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class RewardProcessorConfig:
    """Settings of the processor.

    Attributes:
        url: The URL of the service. See `cluster.integrations.service` for the defaults.
        app: The name of the Serve application.
        key: The API key.
        batch_size: The number of rows per call.
        concurrency: The number of concurrent calls. With None, Ray Data decides.
    """

    url: str | None = None
    app: str | None = None
    key: str | None = None
    batch_size: int = 256
    concurrency: int | None = None


def build_processor(
    config: RewardProcessorConfig | None = None,
    preprocess: Callable[[Row], Row] | None = None,
    postprocess: Callable[[Row], Row] | None = None,
) -> Callable[[Dataset], Dataset]:
    """Return a function that adds rewards to a dataset. A service failure aborts its execution.

    Args:
        config: The settings of the processor.
        preprocess: Returns columns to add to a row before it is scored.
        postprocess: Converts a scored row to an output row.
    """
    settings = config or RewardProcessorConfig()

    def process(dataset: Dataset) -> Dataset:
        if preprocess is not None:
            dataset = dataset.map(lambda row: {**row, **preprocess(row)})
        scored = dataset.map_batches(
            partial(score_table, url=settings.url, app=settings.app, key=settings.key),
            batch_size=settings.batch_size,
            batch_format="pyarrow",
            concurrency=settings.concurrency,
        )
        return scored if postprocess is None else scored.map(postprocess)

    return process


def score_table(table: pa.Table, url: str | None, app: str | None, key: str | None) -> pa.Table:
    """Score all rows in one call, and append the columns `reward` and `reward_error`."""
    import pyarrow as pa

    decode = build_row_decoder(table.schema)
    rows = map(drop_tool_nulls, table.to_pylist())
    queries = [catch_invalid(lambda row: _read_row(decode(row)), row) for row in rows]
    results = with_errors(queries, _score_queries(valid_items(queries), url, app, key))
    get_reward_log().record_components(results)
    rewards = [_get_reward_or_null(result) for result in results]
    errors = ["" if isinstance(r, Score) else f"{r.message} [{r.code}]" for r in results]
    scored = _without_results(table).append_column("reward", pa.array(rewards, pa.float64()))
    return scored.append_column("reward_error", pa.array(errors, pa.string()))


def _get_reward_or_null(result: Score | RewardError) -> float | None:
    """Return the reward, or None if only this row failed. Raise errors that affect all rows."""
    if isinstance(result, Score):
        return result.reward
    if isinstance(result, IncompleteInput | UnknownAdapter) and not result.sample_fault:
        raise result
    if not isinstance(result, InvalidInput | NotFinite | ScoringFailed):
        raise result
    return None


def _score_queries(
    queries: Sequence[RowQuery], url: str | None, app: str | None, key: str | None
) -> list[Score | RewardError]:
    fields = [with_marks([{}], query.parts.get_cut_off())[0] for query in queries]
    options: dict[str, Any] = {"fields": fields} if any(fields) else {}
    score = partial(hook_service(url, app, key).score, **options)
    return [result for [result] in call_queries(queries, score)]


def _without_results(table: pa.Table) -> pa.Table:
    return table.select([n for n in table.column_names if n not in ("reward", "reward_error")])


def _read_row(row: Mapping[str, Any]) -> RowQuery:
    try:
        query = _ask_for_one(_join_prefill(row))
        query.parts.get_cut_off()
    except InvalidInput as error:
        if "--columns" not in error.message:
            raise
        raise InvalidInput(
            f"{error.message} (the processor has no --columns, so map a column with `preprocess`, "
            "or set it to None there)"
        ) from None
    return query


def _ask_for_one(row: Mapping[str, Any]) -> RowQuery:
    """Among several responses, read the one in `messages` or `response`."""
    named = [{name: name} for name in ("messages", "response") if row.get(name) is not None]
    for columns in ({}, *named):
        query = ask_of(row, columns, has_model=True)
        if query.keys == ("reward",):
            return query
    raise InvalidInput(
        "a row must have one response; put it into `messages`, or `prompt` and `response`, with "
        "the `preprocess` argument of build_processor"
    )


def _join_prefill(row: Mapping[str, Any]) -> Mapping[str, Any]:
    """As in every hook, a response continues an assistant message that ends its prompt."""
    match row.get("prompt"), row.get("response"):
        case [*prompt, {"role": "assistant"} as prefill], str(text):
            turns = append_response([prefill], {"role": "assistant", "content": text})
            return {**row, "prompt": prompt, "response": turns}
    return row
