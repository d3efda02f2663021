"""A reward processor for Ray Data, in the style of `ray.data.llm.build_processor`.

    scored = build_processor(RewardProcessorConfig())(dataset)

After `preprocess`, each row must have `messages`, or `prompt` and `response`. The processor adds
`reward`, which is null if the row cannot be scored, and `reward_error`, which is otherwise "".

Ray's `ServeDeploymentProcessorConfig(deployment_name="Ingress", app_name="reward")` can call the
same service, one row per request, if each row has `method="score_row"`. See ray/data/llm.py and
ray/llm/_internal/batch/stages/serve_deployment_stage.py in Ray 2.60.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from cluster.data.files.arrow_rows import build_row_decoder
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
from cluster.integrations.samples import add_tools, build_conversation, messages_to_conversation
from cluster.integrations.service import hook_service
from cluster.types import Conversation, Score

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
    chats = [
        catch_invalid(lambda row: _build_conversation(decode(row)), row)
        for row in table.to_pylist()
    ]
    results = with_errors(chats, hook_service(url, app, key).score(valid_items(chats)))
    get_reward_log().record_components(results)
    rewards = [_get_reward_or_null(result) for result in results]
    errors = ["" if isinstance(r, Score) else f"{r.message} [{r.code}]" for r in results]
    scored = table.append_column("reward", pa.array(rewards, pa.float64()))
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


def _build_conversation(row: Mapping[str, Any]) -> Conversation:
    if row.get("messages") is not None:
        return add_tools(messages_to_conversation(row["messages"]), row.get("tools"))
    if row.get("prompt") is None or row.get("response") is None:
        raise InvalidInput(
            "a row must have `messages`, or `prompt` and `response`; map your columns to these "
            "names with the `preprocess` argument of build_processor"
        )
    return add_tools(build_conversation(row["prompt"], row["response"]), row.get("tools"))
