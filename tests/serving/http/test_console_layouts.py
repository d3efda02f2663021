"""The Explore page shows each reward beside the text that earned it."""

import pytest
from support.console import texts
from support.groups import read_lines, write_lines
from support.layouts import BAD, GOOD, NEW_PROMPT, PROMPT, SHAPES, edit, make_layouts

from cluster import EngineConfig, score_file

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("load_once")]

READ_TEXTS = """async (rows) => {
  const script = document.querySelector("script[type=module]").src;
  const { tableOf, responsesOf } = await import(new URL("rows.js", script));
  return tableOf(rows).rows.map((row) => [row.prompt, responsesOf(row)]);
}"""
USER = {"role": "user", "content": PROMPT}


def score(folder, rows, columns=None):
    source = write_lines(folder / "in", rows)
    score_file(str(source), folder / "out", EngineConfig(model="tiny"), columns=columns)
    return read_lines(folder / "out")


@pytest.mark.parametrize("shape", SHAPES)
def test_no_decoy_is_shown(page, explore, tmp_path, shape):
    rows = score(tmp_path, *make_layouts(shape))
    expected = [[PROMPT, row["code"] if "rewards" in row else [row["code"]]] for row in rows]
    assert page.evaluate(READ_TEXTS, rows) == expected
    shown = explore(rows[::-1])
    assert GOOD in shown
    assert "decoy" not in shown


@pytest.mark.parametrize("shape", SHAPES)
def test_added_columns_are_shown_only_if_the_scored_ones_are_gone(page, explore, tmp_path, shape):
    rows = score(tmp_path, *make_layouts(shape))
    name = "generations" if "rewards" in rows[0] else "generation"
    rows = [edit(row, name) for row in rows]
    expected = [[NEW_PROMPT, row[name] if "rewards" in row else [row[name]]] for row in rows]
    moved = [row | {"problem": None, "code": None} for row in rows]

    assert page.evaluate(READ_TEXTS, moved) == expected
    for prompt, responses in page.evaluate(READ_TEXTS, rows):
        assert all("--columns" in text for text in (prompt, *responses))


def test_a_copy_leaves_the_scored_columns_known(page, explore, tmp_path):
    columns = {"prompt": "problem", "responses": "code"}
    [row] = score(tmp_path, [{"problem": PROMPT, "code": [BAD, GOOD]}], columns)

    copied = row | {"prompt": [USER], "responses": row["code"]}

    assert page.evaluate(READ_TEXTS, [copied]) == [[PROMPT, [BAD, GOOD]]]


def test_added_predictions_are_not_shown_as_the_responses(page, explore, tmp_path):
    [row] = score(tmp_path, [{"prompt": PROMPT, "code": [BAD, GOOD]}], {"responses": "code"})

    shown = page.evaluate(READ_TEXTS, [row | {"predictions": ["2", "3"]}])

    assert shown == [[PROMPT, [BAD, GOOD]]]

    moved = row | {"predictions": row["code"], "code": []}
    assert page.evaluate(READ_TEXTS, [moved]) == shown


@pytest.mark.parametrize(
    "row",
    [
        {"instruction": PROMPT, "samples": [BAD, GOOD], "answer": "B"},
        {"input": PROMPT, "output_1": BAD, "output_2": GOOD, "label": 2},
        {"prompt": PROMPT, "responses": ["x", "y"], "chosen": GOOD, "rejected": BAD},
        {"messages": [USER], "completion": GOOD},
    ],
)
def test_recognized_columns_are_shown(page, explore, tmp_path, row):
    assert PROMPT in explore(score(tmp_path, [row]))
    assert GOOD in texts(page, "#explore .answer")[0]


def test_a_reference_is_not_shown_for_a_row_without_its_record(explore):
    shown = explore([{"question": PROMPT, "answer": "decoy", "code": [GOOD], "rewards": [1]}])
    assert "--columns" in shown
    assert "decoy" not in shown


def test_the_latest_rewards_are_shown(page, explore, tmp_path):
    row = {"prompt": PROMPT, "code": ["x", "y"], "response": GOOD}
    earlier = score(tmp_path, [row], {"responses": "code"})
    assert page.evaluate(READ_TEXTS, score(tmp_path, earlier)) == [[PROMPT, [GOOD]]]


@pytest.mark.parametrize(
    "row",
    [
        {"text": GOOD, "answer": "decoy", "reward": 1},
        {"response": GOOD, "rewards": [1]},
        {"messages": [USER, {"role": "assistant", "content": GOOD}], "rewards": [1]},
        {
            "messages": [USER, {"role": "assistant", "content": GOOD}],
            "response": "decoy",
            "rejected_response": BAD,
            "chosen_reward": 1,
            "rejected_reward": 0,
        },
        {"response": PROMPT, "completion": GOOD, "reward": 1}
        | {"scored_columns": {"reward": {"prompt": "response"}}},
        {"response": "decoy", "code": GOOD, "reward": 1}
        | {"scored_columns": '{"reward": {"response": "code"}}'},
    ],
)
def test_the_first_reward_is_shown_with_its_text(page, explore, row):
    [[_, responses]] = page.evaluate(READ_TEXTS, [row])
    assert responses[0] == GOOD
