"""Rows of a service with several rewards: what it needs of a row, and choosing by one of them."""

import json

import pytest
from support.http import made_score

from cluster.data.groups import group_of
from cluster.data.jsonl import Row
from cluster.errors import InvalidInput, ScoringFailed
from cluster.rewards.plan import failed_component
from cluster.rlhf.score_file import score_rows
from cluster.rlhf.selection import best_of_n_file, dpo_pairs_file
from cluster.types import Component

ROW = {"prompt": "What is 2 + 2?", "responses": ["4", "five", "hangs"], "answer": "4", "id": 1}


def service(conversations, fields):
    """`correct` compares with the field `answer`, and fails for one response."""
    for (_, response), row in zip(conversations, fields, strict=True):
        if response == "hangs":
            error = ScoringFailed("no answer within 10 s")
            yield error.made_of({"correct": failed_component("rule exact", error)})
        else:
            value = float(response == row["answer"])
            made_of = {"correct": Component(value, "rule exact")}
            total = made_score(float(len(response)))
            yield type(total)(*(getattr(total, n) for n in total.__slots__[:-1]), made_of)


@pytest.fixture
def annotated():
    asked = []

    def score(conversations, fields):
        asked.extend(fields)
        return list(service(conversations, fields))

    (row,) = score_rows([Row(1, ROW)], score, fields=["answer"])
    assert asked == [{"answer": "4"}] * 3
    return json.loads(json.dumps(row.value))


def test_each_response_has_its_rewards_by_name(annotated):
    assert annotated["rewards"] == [1.0, 4.0, None]
    assert annotated["reward_components"] == [
        {"correct": {"value": 1.0, "source": "rule exact"}},
        {"correct": {"value": 0.0, "source": "rule exact"}},
        {
            "correct": {
                "value": None,
                "source": "rule exact",
                "code": "scoring_failed",
                "message": "no answer within 10 s",
            }
        },
    ]


def test_responses_are_chosen_by_the_total_or_by_a_reward(annotated, tmp_path):
    source, out = tmp_path / "annotated.jsonl", tmp_path / "out.jsonl"
    source.write_text(json.dumps(annotated) + "\n")
    for by, best in ((None, "five"), ("correct", "4")):
        best_of_n_file(str(source), out, by=by)
        assert json.loads(out.read_text())["messages"][-1]["content"] == best
        dpo_pairs_file(str(source), out, by=by)
        assert json.loads(out.read_text())["chosen"][0]["content"] == best
    annotated["reward_components"][2] = {"correct": None}  # as Parquet has what a row lacks
    assert [one.index for one in group_of(Row(1, annotated), "correct").responses] == [0, 1]
    with pytest.raises(InvalidInput, match=r"has no 'style'; it has \['correct'\]"):
        group_of(Row(1, annotated), "style")
