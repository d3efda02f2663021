"""Annotated rows become groups of scored responses, and invalid rows go to a rejects file."""

import math
from dataclasses import replace
from unittest.mock import ANY, Mock, call

import pyarrow as pa
import pytest
from pyarrow.parquet import write_table
from support.groups import annotated, read_lines, write_lines
from support.http import made_score
from support.public_templates import sources, tools
from transformers.utils.chat_template_utils import render_jinja_template

from cluster import best_of_n_file, dpo_pairs_file
from cluster.data.files.cut_off_marks import find_cut_off
from cluster.data.files.formats import ask_of
from cluster.data.files.groups import Rejects, read_groups, read_prompts
from cluster.data.files.merged_groups import read_merged_groups
from cluster.data.files.reader import read_rows
from cluster.data.results import catch_invalid
from cluster.errors import InvalidInput, ScoringFailed
from cluster.offline.score_rows import score_rows
from cluster.rewards.plan import make_failed_component
from cluster.types import Component

USER = {"role": "user", "content": "Hi"}
YO = {"role": "assistant", "content": "Yo"}
DIALOGUE = "\n\nHuman: Hi\n\nAssistant:"
FORMS = {
    "texts": {"prompt": "Hi", "response": ["Yo", "x", "Yo"], "answers": ["x", "y", "z"]},
    "messages": {"prompt": [USER], "responses": [[YO], "x", [YO]]},
    "a dialogue": {"prompt": DIALOGUE, "responses": [[USER, YO], "x", " Yo"]},
}


@pytest.mark.parametrize("row", FORMS.values(), ids=FORMS)
def test_a_row_becomes_its_prompt_and_the_responses_that_have_a_reward(tmp_path, row):
    [group] = read_groups(write_lines(tmp_path / "in", ["", row | {"rewards": [1, None, -2.5]}]))
    assert group.number == 2
    assert group.prompt == (USER,)
    found = [(one.index, one.reward, one.messages, one.n_chars) for one in group.responses]
    assert found == [(0, 1, (YO,), 2), (2, -2.5, (YO,), 2)]


def test_a_prompt_that_ends_with_a_response_is_rejected(tmp_path):
    rows = [{"prompt": "Hi"}, {"prompt": [USER, YO]}, {"question": "Hi", "answer": "Yo"}]
    first, answered, last = read_prompts(write_lines(tmp_path / "in.jsonl", rows))
    assert first.messages == last.messages == (USER,)
    assert "`prompt` already ends with an assistant message" in answered.error.message


@pytest.mark.parametrize(
    "part",
    [
        {"tools": [{"type": "function", "function": {"name": "wait"}}]},
        {"chat_template_kwargs": {"enable_thinking": False}},
        {"choices": ["Paris", "Rome"]},
        {"image_path": "a.png"},
    ],
)
def test_a_prompt_with_a_part_that_no_policy_would_get_is_rejected_by_name(tmp_path, part):
    [name] = part
    rows = [{"prompt": "Hi"} | part, {"prompt": "Hi", name: None}]
    rejected, plain = read_prompts(write_lines(tmp_path / "in.jsonl", rows))
    assert f"`{name}`" in rejected.error.message
    assert plain.messages == (USER,)


@pytest.mark.parametrize("name", ["tools", "chat_template_kwargs"])
@pytest.mark.parametrize("blank", ["null", " "])
def test_a_blank_text_is_no_part_of_a_prompt(tmp_path, name, blank):
    [prompt] = read_prompts(write_lines(tmp_path / "in.jsonl", [{"prompt": "Hi", name: blank}]))
    assert prompt.messages == (USER,)


@pytest.mark.parametrize("is_rendered", [False, True])
def test_a_templated_prompt_defines_its_tools_once(tmp_path, is_rendered):
    def render(chat, tools):
        [text], _ = render_jinja_template(
            [list(chat)], tools, chat_template=sources()["qwen2_5"], add_generation_prompt=True
        )
        return text

    prompt = render([USER], tools() if is_rendered else None)
    path = write_lines(tmp_path / "in.jsonl", [annotated([1], prompt=prompt) | {"tools": tools()}])

    [group] = read_groups(path)

    assert render(group.prompt, group.tools) == render([USER], tools())


def test_every_reader_refuses_tools_inside_a_message(tmp_path, tiny):
    system = {"role": "system", "content": "Help.", "tools": '[{"name": "get_weather"}]'}
    prompt = [system, {"role": "user", "content": "Rain?"}]
    chat = [*prompt, {"role": "assistant", "content": "No."}]
    group = {"prompt": prompt, "responses": ["No."], "rewards": [1.0], "id": 1}
    source = write_lines(tmp_path / "in.jsonl", [group, {"messages": chat, "reward": 1.0, "id": 2}])

    def score(chats):
        results = [catch_invalid(tiny.encode, chat) for chat in chats]
        return [each if isinstance(each, InvalidInput) else made_score(1.0) for each in results]

    rows = [
        *score_rows(read_rows(source), score),
        *read_merged_groups(source, "id"),
        next(read_groups(source)),
        next(read_prompts(source)),
    ]

    for row in rows:
        assert "message 0: `tools`" in str(row.error)


@pytest.mark.parametrize("blank", [None, "", [], "[]"])
def test_a_message_may_have_blank_tools(tmp_path, blank):
    prompt = [{"role": "user", "content": "Rain?", "tools": blank}]
    [found] = read_prompts(write_lines(tmp_path / "in.jsonl", [{"prompt": prompt}]))
    assert found.messages == ({"role": "user", "content": "Rain?"},)


def test_a_null_template_variable_is_absent(tmp_path):
    variables = [{"enable_thinking": None}, {"enable_thinking": False, "date_string": None}]
    rows = [annotated([1]) | {"chat_template_kwargs": each} for each in variables]
    path = tmp_path / "in.parquet"
    write_table(pa.Table.from_pylist(rows), path)

    plain, rejected = read_prompts(path)
    assert plain.messages == (USER,)
    assert "`chat_template_kwargs`" in rejected.error.message
    kept = [{}, {"enable_thinking": False}]
    assert [group.template_kwargs for group in read_groups(path)] == kept
    assert [ask_of(row.value).parts.template_kwargs for row in read_rows(path)] == kept


@pytest.mark.parametrize(
    ("others", "cut"),
    [
        ({}, {0}),
        ({"finish_reason": None}, {0}),
        ({"stop_reason": "max_turns"}, {0}),
        ({"finish_reason": "stop"}, set()),
        ({"finishReason": "stop"}, set()),
        ({"finish_reasons": ["stop"]}, set()),
        ({"done_reason": "stop"}, set()),
    ],
)
def test_a_finish_reason_overrules_a_column_named_truncated(others, cut):
    assert find_cut_off({"truncated": True} | others, ["Hello"], {}) == cut


FAILED = {"line": 1, "item": None, "code": "too_long", "message": "too long"}
INVALID_ROWS = [
    ({"responses": ["a"], "rewards": [1]}, None, "`prompt` is missing"),
    ({"prompt": "Hi", "responses": ["a"]}, None, "`rewards` is missing"),
    ({"prompt": "Hi", "responses": ["a"], "error": FAILED}, None, "failed: too long"),
    (annotated([]), None, "at least one"),
    (annotated([1], "ab"), None, "2 responses but 1 rewards"),
    (annotated([None]), None, "none of the responses has a reward"),
    (annotated([math.nan, 1]), 0, "finite number, not nan"),
    (annotated([1, True]), 1, "finite number, not True"),
    (annotated([1, 10**400]), 1, "finite number"),
    (annotated([1, 2], ["a", 5]), 1, "must be"),
    (annotated([1], [[USER]], prompt=[USER]), 0, "without a response"),
]


@pytest.mark.parametrize(("row", "item", "cause"), INVALID_ROWS)
def test_an_invalid_row_is_rejected_naming_the_response_and_the_cause(tmp_path, row, item, cause):
    [reject] = read_groups(write_lines(tmp_path / "in", [row]))
    assert type(reject.error) is InvalidInput
    assert reject.error.item == item
    assert cause in reject.error.message


def test_the_rejects_file_has_the_invalid_rows_of_the_last_completed_run(tmp_path):
    def select(*rows):
        source = write_lines(tmp_path / "in", rows)
        rejects = Rejects(kept)
        best_of_n_file(str(source), tmp_path / "out", rejects=rejects)
        return rejects.lines()

    kept = tmp_path / "rejects"
    good = annotated([1])
    bad = annotated([1, math.inf]) | {"id": "x"}

    assert select(good) == []
    assert kept.exists() is False

    summary = select(good, "", bad, *["{oops"] * 25)
    assert summary[20:] == ["... and 6 more invalid rows", f"invalid rows were written to {kept}"]

    # A run that fails leaves the rejects of the run before it.
    with pytest.raises(InvalidInput):
        select("{oops")
    first, second, *_ = read_lines(kept)
    assert first.pop("error")["item"] == "responses[1]"
    assert first == bad
    assert second["error"]["line"] == 4
    assert second["text"] == "{oops"

    assert select(good) == []
    assert kept.read_text() == ""


def test_a_scored_row_reports_its_new_rewards_not_its_old_columns(tmp_path):
    pair = {"prompt": "Hi", "chosen": "a", "rejected": "b", "rewards": [9.0] * 3}
    source = write_lines(tmp_path / "in", [pair, annotated([9.0]) | {"chosen_reward": 9.0}])
    found = score_rows(read_rows(source), lambda chats: [made_score(1.0)] * len(chats))
    assert [row.rewards for row in found] == [(1.0, 1.0), (1.0,)]


def test_rows_store_reward_components_and_selection_can_rank_by_one(tmp_path):
    def result(total, correct):
        return replace(made_score(total), components={"correct": Component(correct, "rule")})

    error = ScoringFailed("hung")
    error.made_of({"correct": make_failed_component("rule", error)})
    service = Mock(return_value=[result(1.0, 1.0), result(4.0, 0.0), error])
    sample = {"prompt": "2 + 2?", "responses": ["4", "five", "hangs"], "answer": "4"}
    source = write_lines(tmp_path / "in", [sample] * 2)
    out = tmp_path / "out"
    row, _ = score_rows(read_rows(source), service, window=3, fields=["answer"])
    assert service.mock_calls == [call(ANY, fields=[{"answer": "4"}] * 3)] * 2  # one per window
    right, _, failed = (one["correct"] for one in row.value["reward_components"])
    assert row.rewards == (1.0, 4.0)
    assert right == {"value": 1.0, "source": "rule"}
    assert failed == {"value": None, "source": "rule", "code": "scoring_failed", "message": "hung"}

    in_parquet = {"reward_components": [*row.value["reward_components"][:2], {"correct": None}]}
    write_lines(source, [row.value, row.value | in_parquet])
    for choose, column in ((best_of_n_file, "messages"), (dpo_pairs_file, "chosen")):
        for by, best in ((None, "five"), ("correct", "4")):
            choose(str(source), out, by=by)
            assert [line[column][-1]["content"] for line in read_lines(out)] == [best, best]
    assert [len(group.responses) for group in read_groups(source, "correct")] == [2, 2]
    with pytest.raises(InvalidInput, match=r"'style' not found .*; available: \['correct'\]"):
        best_of_n_file(str(source), out, by="style")


@pytest.mark.parametrize("groups", ["TASK_ID", "task_id"])
def test_the_column_of_group_ids_is_found_in_any_letter_case(tmp_path, groups):
    (tmp_path / "rows.csv").write_text("PROMPT,RESPONSE,REWARD,TASK_ID\nhi,a,1,t\nhi,b,2,t\n")
    [group] = read_merged_groups(tmp_path / "rows.csv", groups)
    assert [response.reward for response in group.responses] == [1, 2]
