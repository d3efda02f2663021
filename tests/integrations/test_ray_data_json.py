"""The Ray Data processor decodes Arrow's JSON type, and fails only the rows at fault."""

import pytest
from datasets import Dataset
from support.public_templates import answer, user

from cluster.errors import IncompleteInput
from cluster.integrations.ray_data import score_table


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
