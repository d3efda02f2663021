"""Scores saved rollouts without their tool definitions if the model cannot read those.

Nobody asked for these definitions to be scored, unlike those in a `tools` column.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import cache
from typing import TypeVar

from cluster.data.files.formats import RowQuery
from cluster.data.results import call_groups
from cluster.errors import get_kind
from cluster.types import Conversation

logger = logging.getLogger(__name__)

R = TypeVar("R")


def call_queries(
    queries: Sequence[RowQuery | None], call: Callable[[Sequence[Conversation]], Sequence[R]]
) -> Sequence[Sequence[R]]:
    """Return the results of each query's conversations, and none for None.

    The whole call is repeated without saved tools, because a group fails with any of its members.
    """
    groups = [query.conversations if query else () for query in queries]
    results = call_groups(groups, call)
    plain = {
        i: query.without_saved_tools
        for i, query in enumerate(queries)
        if query and query.without_saved_tools and "tools_left_out" in map(get_kind, results[i])
    }
    if not plain:
        return results
    _warn_once()
    return call_groups([plain.get(i, group) for i, group in enumerate(groups)], call)


@cache
def _warn_once() -> None:
    logger.warning(
        "The model's chat template cannot show tools, so the rollouts are scored without the "
        "definitions in `tool_defs` or `oai_tools`."
    )
