"""The Explore page shows a file as it is: its rows, their errors and their groups."""

import base64
import bz2
import gzip
import json
import lzma
import math
import shlex
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.console import installed, texts
from support.groups import read_lines, write_lines
from support.seeing import draw, save_seeing_model

from cluster import EngineConfig, score_file
from cluster.cli import main

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("load_once")]

TOO_LONG = "word " * 300
TINY = EngineConfig(model="tiny", max_tokens=128)
ROWS = [
    {"prompt": "wholly", "responses": [TOO_LONG, TOO_LONG + "!"]},
    {"prompt": "fine", "responses": ["a", "b"]},
    {"prompt": "partly", "responses": ["a", TOO_LONG]},
]


def score(folder, rows, name="scored.jsonl", config=TINY, **options):
    source = write_lines(folder / "in.jsonl", rows)
    score_file(str(source), folder / name, config, **options)
    return folder / name


def open_path(page, path):
    page.get_by_role("tab", name="Explore").click()
    page.set_input_files("#file", path)
    page.locator("#explore .name, #explore > .message code").wait_for()
    return page.inner_text("#explore")


def show(page, choice):
    page.get_by_label("Show", exact=True).select_option(choice)
    return texts(page, ".group .labels strong")


def test_every_failed_row_is_listed_with_its_line_and_its_error(page, explore, tmp_path):
    own_column = {"prompt": "own", "response": TOO_LONG, "error": "the dataset's"}
    healthy = own_column | {"prompt": "healthy", "response": "a"}
    rows = read_lines(score(tmp_path, [*ROWS, own_column, healthy]))

    text = explore(rows, more='\n{"cut": \n{"prompt": "unscored", "response": "a"}\n')

    assert "7 rows, 10 responses, 4 rows with an error, 1 row without a reward" in text
    assert show(page, "rows with an error") == ["Line 1", "Line 3", "Line 4", "Line 7"]
    assert texts(page, ".group .asked") == ["wholly", "partly", "own"]
    reports = [rows[0]["error"], *rows[2]["reward_errors"], rows[3]["reward_error"]]
    messages = [*(report["message"] for report in reports), "not a JSON object"]
    for message, shown in zip(messages, texts(page, ".group .message"), strict=True):
        assert message in shown
    assert show(page, "rows without a reward") == ["Line 8"]


def test_a_file_in_which_every_row_failed_can_be_read(page, explore, tmp_path):
    assert "1 row with an error" in explore(read_lines(score(tmp_path, ROWS[:1])))
    assert page.locator(".group li").count() == 2


def test_a_failed_row_stays_in_the_group_of_its_prompt(page, explore, tmp_path):
    rows = [{"task": "p", "code": text} for text in (TOO_LONG, "a", "b")]
    scored = score(tmp_path, rows, columns={"prompt": "task", "response": "code"})

    explore(read_lines(scored))

    assert texts(page, ".group .labels strong") == ["Lines 1–3"]
    [failed] = page.locator(".group li", has=page.locator(".message")).all()
    assert "Line 1" in failed.inner_text()
    assert "word word" in failed.inner_text()


def test_the_error_of_a_component_is_shown_once(page, explore):
    components = {name: {"value": None, "code": "late", "message": f"no {name}"} for name in "ab"}
    error = {"item": "responses[0]", "code": "late", "message": "reward 'a': no a"}
    row = {"prompt": "p", "responses": ["x"], "rewards": [None], "reward_errors": [error]}

    explore([row | {"reward_components": [components]}])

    assert texts(page, ".group .message") == ["late: reward 'a': no a", "b: no b"]


def as_columns(prompt, response):
    return {"question": prompt, "completion": response}


def as_messages(prompt, response):
    turns = [("user", prompt), ("assistant", response)]
    return {"messages": [{"role": role, "content": text} for role, text in turns]}


@pytest.mark.parametrize("layout", [as_columns, as_messages])
def test_single_responses_are_grouped_and_flat_groups_are_listed(page, explore, layout):
    rewards = [("flat", 1), ("varied", 0), ("flat", 1), ("varied", 1), ("alone", 1)]
    rows = [layout(prompt, f"r{i}") | {"reward": one} for i, (prompt, one) in enumerate(rewards)]
    rows.append(rows[0] | {"system": "Another task.", "reward": 0})

    assert "4 groups" in explore(rows)
    page.get_by_role("button", name="1 of 2 groups without variance").click()

    assert texts(page, ".group .labels strong") == ["Lines 1, 3"]
    assert texts(page, ".group .sample") == ["flat", "r0", "r2"]
    page.get_by_role("button", name="Compare").click()
    assert page.get_by_label("Turn 1", exact=True).input_value() == "flat"
    assert page.get_by_label("Response 2", exact=True).input_value() == "r2"


def test_the_scored_reward_is_chosen_before_a_datasets_own_score(explore):
    rows = [as_columns("p", "r") | {"score": 1, "reward": reward} for reward in (0, 1)]
    assert "0 of 1 group without variance in reward" in explore(rows)


def test_one_prompt_of_two_steps_makes_two_groups(explore):
    rows = [as_columns("p", "r") | {"step": step, "reward": step} for step in (1, 1, 2, 2)]
    assert "2 of 2 groups without variance" in explore(rows)


def test_a_large_group_is_shown_a_page_at_a_time(page, explore):
    rows = [as_columns("p", "r") | {"reward": i, "other_reward": i % 2} for i in range(100)]

    # Each of the 50 odd rows is above the even rows before it: 1 + 2 + ... + 50 = 1,275.
    assert "order 51.0% of the pairs alike (2,500 pairs" in explore(rows)
    page.get_by_role("button", name="Show more (36 left)").click()
    assert page.locator(".group li").count() == 100


def test_the_rows_of_an_array_are_numbered(page, tmp_path):
    path = tmp_path / "rows.json"
    path.write_text(json.dumps([as_columns("p", "r") | {"reward": 1}], indent=2))
    open_path(page, path)
    assert texts(page, ".group .labels strong") == ["Row 1"]


@pytest.mark.parametrize("suffix", ["csv", "tsv.gz", "parquet"])
def test_the_command_for_a_table_writes_a_file_that_opens(page, tmp_path, monkeypatch, suffix):
    monkeypatch.chdir(tmp_path)
    open_path(page, score(tmp_path, ROWS, f"it's scored.{suffix}"))
    command = page.text_content("#explore > .message code")
    _, *arguments = shlex.split(command.replace("MODEL", "tiny --max-tokens 128"))

    CliRunner().invoke(main, arguments, catch_exceptions=False)

    text = open_path(page, tmp_path / arguments[arguments.index("--out") + 1])
    assert "3 rows, 6 responses, 2 rows with an error" in text


@pytest.mark.parametrize(("suffix", "module"), [("gz", gzip), ("bz2", bz2), ("xz", lzma)])
def test_the_command_for_a_compressed_file_writes_one_that_opens(page, tmp_path, suffix, module):
    path = tmp_path / f"it's scored.jsonl.{suffix}"
    path.write_bytes(module.compress(json.dumps(as_columns("p", "r") | {"reward": 1}).encode()))
    assert "this file is compressed" in open_path(page, path)
    command = page.text_content("#explore > .message code")
    installed(command.split()[0])

    subprocess.run(command, shell=True, cwd=tmp_path, check=True)

    assert "1 row, 1 response" in open_path(page, path.with_suffix(""))


def test_images_are_shown_or_named_and_separate_equal_prompts(page, tmp_path):
    for colour in ("red", "blue"):
        draw(colour).save(tmp_path / f"{colour}.png")
    encoded = base64.b64encode(Path(tmp_path / "red.png").read_bytes()).decode()
    part = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{encoded}"}}
    prompts = [
        {"prompt": "Which?", "images": ["blue.png"]},
        {"prompt": "Which?", "images": [{"bytes": encoded, "path": None}]},
        {"prompt": [{"role": "user", "content": [part, {"type": "text", "text": "Which?"}]}]},
    ]
    rows = [prompt | {"response": text} for prompt in prompts for text in ("red", "blue")]
    model = save_seeing_model(tmp_path / "model", "qwen2_vl")
    scored = score(tmp_path, rows, config=EngineConfig(model=str(model), images=True))

    text = open_path(page, scored)

    assert "0 of 3 groups without variance" in text
    assert f"Image: {tmp_path / 'blue.png'}" in text
    assert encoded[:20] not in text
    decode = "(all) => Promise.all(all.map((img) => img.decode().then(() => img.naturalWidth)))"
    assert page.locator(".group img").evaluate_all(decode) == [draw("red").width] * 2


def test_a_file_that_is_chosen_again_is_read_again(page, explore):
    row = {"prompt": "p", "response": "a", "reward": 1}
    explore([row])
    assert page.input_value("#file") == ""  # A browser reports no change for the same name.

    explore([row] * 2)
    page.get_by_text("2 rows, 2 responses").wait_for()


@pytest.mark.parametrize("is_array", [False, True])
def test_a_number_that_is_not_finite_costs_no_other_reward(page, tmp_path, is_array):
    responses = ['Say "NaN"', "-Infinity", "c", "d"]
    row = {"prompt": "p", "responses": responses, "rewards": [2, 1, math.nan, -math.inf]}
    path = tmp_path / "rows.json"
    path.write_text(json.dumps([row] if is_array else row))

    assert "1 row, 4 responses" in open_path(page, path)
    assert texts(page, ".group .answer .sample") == responses
    assert texts(page, ".group dd") == ["2.000", "1.000", "\u2013", "\u2013"]


def test_a_cut_array_is_explained(explore):
    assert "is not a whole JSON array" in explore([], more='[{"reward": 1}, {"rew')
