"""The Ray Data processor reads a row as `score` does, and fails only the rows at fault."""

import pyarrow as pa
import pytest
from datasets import Dataset
from support.public_templates import answer, user

from cluster.data.files.jsonl import Row
from cluster.errors import IncompleteInput
from cluster.integrations.ray_data import score_table
from cluster.integrations.service import hook_service
from cluster.offline.score_rows import score_rows

PAIR = {"prompt": "Rain?", "response": "No."}


@pytest.mark.usefixtures("url")
def test_messages_with_different_keys_are_sent_as_messages(scorer):
    chat = [user("Rain?"), answer("No.", reasoning_content="It is dry.")]
    table = Dataset.from_dict({"messages": [chat]}, on_mixed_types="use_json").data.table
    assert score_table(table, None, None, None)["reward_error"].to_pylist() == [""]
    assert scorer.asked[0][0] == [chat]


@pytest.mark.usefixtures("url")
def test_a_placeholder_that_may_be_text_fails_only_its_row(scorer):
    table = Dataset.from_dict({"prompt": ["Is <|image|> one?"], "response": ["Yes."]}).data.table
    scorer.instead = [IncompleteInput("it may be text").blame_sample()]
    assert score_table(table, None, None, None)["reward"].to_pylist() == [None]

    scorer.instead = [IncompleteInput("an image was lost")]
    with pytest.raises(IncompleteInput):
        score_table(table, None, None, None)


def score_row(row):
    [scored] = score_table(pa.Table.from_pylist([row]), None, None, None).to_pylist()
    return scored


@pytest.mark.usefixtures("url")
@pytest.mark.parametrize(
    "part",
    [
        {"chat_template_kwargs": {"enable_thinking": False}},
        {"finish_reason": "length"},
        {"is_truncated": True},
        {"system": "Be terse."},
        {"tools": '[{"name": "get_weather"}]'},
    ],
    ids=lambda part: next(iter(part)),
)
def test_the_service_gets_the_same_sample_as_from_score(scorer, part):
    list(score_rows([Row(1, PAIR | part)], hook_service().score, sends_marks=True))
    score_row(PAIR | part)

    from_score, from_processor = scorer.asked
    assert from_processor[0] == from_score[0]
    assert scorer.rows[1] == scorer.rows[0]


@pytest.mark.usefixtures("url")
def test_a_row_gets_one_reward_whatever_other_responses_it_has(reward):
    sides = {"chosen": "Yes.", "rejected": "Maybe."}
    chat = [user("Rain?"), answer("No.")]

    assert score_row(PAIR | sides)["reward"] == pytest.approx(reward(chat))
    assert score_row({"prompt": "Rain?", "messages": chat} | sides)["reward"] == pytest.approx(
        reward(chat)
    )
    assert "one response" in score_row({"prompt": "Rain?"} | sides)["reward_error"]


@pytest.mark.usefixtures("url")
def test_a_column_that_the_model_would_miss_fails_its_row():
    error = score_row(PAIR | {"context": "It is dry."})["reward_error"]
    assert "`context`" in error
    assert "has no --columns" in error
    assert score_row(PAIR | {"context": None})["reward_error"] == ""


@pytest.mark.usefixtures("url")
def test_scoring_again_gives_the_same_table():
    once = score_table(pa.Table.from_pylist([PAIR | {"reward": 7}]), None, None, None)
    twice = score_table(once, None, None, None)

    assert once["reward"].to_pylist() == [score_row(PAIR)["reward"]]
    assert twice.equals(once)
