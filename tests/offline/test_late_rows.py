"""`score` keeps its finished rows through an outage, and does not wait for it again and again."""

import pytest
from support.http import made_score

from cluster.errors import DeadlineExceeded, NotReady
from cluster.offline.late_rows import MAX_LATE_IN_A_ROW, LateRows

SCORE = made_score(1.0)
LATE = DeadlineExceeded("the judge has stalled")


def test_only_a_route_that_keeps_failing_is_no_longer_sent():
    sent = []

    def score(chats, fields):
        sent.append(len(chats))
        return [LATE if row["task"] == "chat" else SCORE for row in fields]

    late_rows = LateRows(score, "task")
    n = MAX_LATE_IN_A_ROW
    for n_chats in (1, n - 1, 5):
        fields = [{"task": "math"}] + [{"task": "chat"}] * n_chats
        first, *failed = late_rows(["text"] * len(fields), fields=fields)
        assert first == SCORE
        assert all(error.message.endswith(LATE.message) for error in failed)
    assert sent == [2, n, 1]


def test_an_unreachable_service_raises_only_while_there_is_nothing_to_keep():
    def score(chats):
        if chats == ["down"]:
            raise NotReady("gave up")
        return [SCORE]

    with pytest.raises(NotReady, match="no row was scored: gave up"):
        LateRows(score, None)(["down"])
    late_rows = LateRows(score, None)
    assert [type(late_rows([text])[0]) for text in ("up", "down")] == [type(SCORE), NotReady]
