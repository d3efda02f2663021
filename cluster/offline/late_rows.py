"""Lets `score` finish its file when the service does not score some rows in time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, TypeGuard

from cluster.data.fields import get_field
from cluster.errors import DeadlineExceeded, NotReady, RewardError
from cluster.types import Conversation, Score

MAX_LATE_IN_A_ROW = 32
Results = Sequence[Score | RewardError]


def is_late(result: object) -> TypeGuard[RewardError]:
    """Return whether a result shows that the service, or a reward, was not available in time."""
    return isinstance(result, DeadlineExceeded | NotReady)


class LateRows:
    """Wraps a scorer, so that an outage fails the rows that it concerns and keeps the others.

    Each call would wait for the whole patience, so a route whose last `MAX_LATE_IN_A_ROW` samples
    were all late is not sent again. A run that has no reward at all raises instead.

    Args:
        score: Returns the errors of late samples. Raises NotReady if the service is unreachable.
        route: The field that selects a sample's rewards, if any.
    """

    def __init__(self, score: Callable[..., Results], route: str | None) -> None:
        self._score = score
        self._route = route
        self._n_late: Counter[str] = Counter()
        self._causes: dict[str, str] = {}
        self._has_reward = False

    def __call__(self, conversations: Sequence[Conversation], **more: Any) -> Results:
        rows = more.get("fields") or [{}] * len(conversations)
        routes = [str(self._route and get_field(row, self._route)) for row in rows]
        sent = [i for i, route in enumerate(routes) if self._n_late[route] < MAX_LATE_IN_A_ROW]
        if sent and "groups" in more:  # A group is always sent whole.
            sent = list(range(len(routes)))
        more |= {name: [more[name][i] for i in sent] for name in {"fields", "groups"} & more.keys()}
        try:
            found = self._score([conversations[i] for i in sent], **more) if sent else ()
        except NotReady as error:
            found = [error] * len(sent)
        results = dict(zip(sent, found, strict=True))
        for i, result in results.items():
            self._n_late[routes[i]] = self._n_late[routes[i]] + 1 if is_late(result) else 0
            if isinstance(result, Score):
                self._has_reward = True
            elif is_late(result):
                self._causes[routes[i]] = result.message
        if self._causes and not self._has_reward:
            raise NotReady(f"no row was scored: {next(iter(self._causes.values()))}")
        return [results.get(i) or self._make_error(route) for i, route in enumerate(routes)]

    def _make_error(self, route: str) -> NotReady:
        return NotReady(
            f"the row was not sent, because the last {MAX_LATE_IN_A_ROW} with its rewards failed; "
            f"score the file again once this is fixed: {self._causes[route]}"
        )
