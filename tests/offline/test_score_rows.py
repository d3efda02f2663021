"""Scoring rows again never leaves a reward of the earlier run in them."""

import pytest
from support.http import made_score

from cluster.config import TransformConfig
from cluster.data.files.jsonl import Row
from cluster.errors import TooLong
from cluster.offline.score_rows import score_rows

GROUP = {"prompt": "Hi", "responses": ["a", "b"]}
EARLIER_RESULTS = {
    "rewards": [9.0, 7.0],
    "transformed_rewards": [1.0, -1.0],
    "transforms": [{"name": "centre", "parameters": {}}],
}
PAIR_COLUMNS = {"chosen_reward", "rejected_reward"}
REWARD_COLUMNS = {"reward", "rewards", *PAIR_COLUMNS}
RESULTS = (made_score(1.0), made_score(5.0))


def score_row(row, results=RESULTS, **options):
    [scored] = score_rows([Row(1, row)], lambda _: results, **options)
    return scored.value


def test_new_rewards_do_not_keep_the_transformed_rewards_of_an_earlier_run():
    assert score_row(GROUP | EARLIER_RESULTS) == GROUP | {"rewards": [1.0, 5.0]}


@pytest.mark.parametrize("extra", [{}, {"context": "It rains."}], ids=["too long", "ambiguous"])
def test_a_failed_row_does_not_keep_the_rewards_of_an_earlier_run(extra):
    row = score_row(GROUP | extra | EARLIER_RESULTS, [TooLong("too long")] * 2)
    assert row.keys() == {*GROUP, *extra, "error"}


@pytest.mark.parametrize(
    ("row", "replaced"),
    [
        (GROUP, {"rewards"}),
        ({"prompt": "Hi", "response": "a"}, {"reward"}),
        ({"prompt": "Hi", "output": ["a", "b"]}, {"rewards"}),
        ({"messages": [{"role": "assistant", "content": "a"}]}, {"reward"}),
        ({"prompt": "Hi", "chosen": "a", "rejected": "b"}, PAIR_COLUMNS),
        ({"input": "Hi", "output_1": "a", "output_2": "b"}, PAIR_COLUMNS),
        ({"prompt": "Hi", "unknown": "a"}, REWARD_COLUMNS),
    ],
)
def test_a_rejected_row_keeps_the_reward_columns_that_scoring_would_not_replace(row, replaced):
    scored = score_row(row | {"context": "It rains."} | dict.fromkeys(REWARD_COLUMNS, 9.0))
    assert "error" in scored
    assert REWARD_COLUMNS - scored.keys() == replaced


def test_a_dataset_keeps_its_own_transforms_column():
    assert score_row(GROUP | {"transforms": "rotate"})["transforms"] == "rotate"


def test_transforms_apply_to_the_new_rewards_and_not_to_other_reward_columns():
    row = GROUP | {"chosen_reward": 9.0, "rejected_reward": 0.0}
    assert score_row(row, transforms=[TransformConfig("centre")])["transformed_rewards"] == [-2, 2]
