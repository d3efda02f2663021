"""ops/generate_docs.py: conversion of placeholders, the freshness check and the API reference."""

import ast
import inspect
import re
from pathlib import Path
from runpy import run_path

import griffe
import pytest

import cluster
from cluster.config.loader import config_fields

ROOT = Path(__file__).resolve().parents[1]
EXAMPLE = "ops/examples/http_client.py"


@pytest.fixture(scope="module")
def generator():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(ROOT)  # Undoes the script's changes to sys.path afterwards.
        yield run_path(str(ROOT / "ops" / "pages" / "blocks.py"))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("placeholder", "expected"),
    [
        (f'```python\n--8<-- "{EXAMPLE}"\n```', f"```python\n{(ROOT / EXAMPLE).read_text()}```"),
        ("<!-- settings: ppo without reward -->", "| `ppo.seed` | `0` |"),
        ("<!-- metrics -->", "_total` | counter |"),
        ("<!-- alerts -->", "| alert | fires when |"),
        ("<!-- errors -->", "| `too_long` | `TooLong` | 413 | no | More tokens"),
        ("<!-- routes -->", "| `POST /v1/score` | yes | Score conversations |"),
        ("<!-- routes -->", "| `GET /metrics` | yes |"),
        ("<!-- dialects -->", "| `openrlhf` | `/get_reward` | `query` |"),
        ("<!-- api: Message -->", "    role: str\n"),
    ],
    ids=lambda text: re.sub(r"\W+", "-", text)[:24],
)
def test_a_placeholder_is_filled_and_a_second_run_changes_nothing(generator, placeholder, expected):
    page = generator["fill_page"](f"Before.\n\n{placeholder}\n\nAfter.\n")
    assert expected in page
    assert page.startswith("Before.\n\n<!-- begin ")
    assert page.endswith(" -->\n\nAfter.\n")
    assert generator["fill_page"](page) == page


@pytest.mark.parametrize(
    ("directive", "kept", "omitted"),
    [
        ("api: HttpClient without *", "class HttpClient(", "def "),
        ("api: HttpClient without sleep", "def is_sleeping(", "def sleep("),
        ("settings: dpo without reward trainer", "| `generation.url`", "| `trainer"),
        ("settings: raft without evaluation raft.sft", "| `evaluation_prompts`", "| `raft.sft"),
    ],
)
def test_a_block_omits_only_what_its_directive_names(generator, directive, kept, omitted):
    block = generator["render_block"](directive)
    assert kept in block
    assert omitted not in block


def test_a_long_description_of_a_setting_gets_a_heading(generator):
    block = generator["render_block"]("settings: engine")
    [field] = [each for each in config_fields(cluster.EngineConfig) if each.key == "bos"]
    assert "| `bos` | `tokenizer` | See [below](#bos). |" in block
    assert f"### `bos`\n\n{field.help}" in block


def test_a_description_that_two_settings_share_appears_once(generator):
    block = generator["render_block"]("settings: rewards")
    assert block.count("Give 0 unless the response contains reasoning") == 1
    assert "| `false` | The same as `rule.math.require_reasoning`. |" in block


def test_an_option_is_shared_only_by_the_commands_in_which_it_means_the_same(generator):
    block = generator["render_block"]("commands")
    sections = dict(re.findall(r"(?ms)^## (.*?)\n(.*?)(?=^## |\Z)", block))
    assert block.count("| `--columns` |") == 1
    assert "| `--by` | Rank responses" in sections["Shared options"]
    assert re.search(r"#shared-options.*`--by`", sections["`select`"])
    assert "| `--by` | Column by which" in sections["`evaluate`"]


def test_check_names_a_stale_page_and_the_command_and_writes_nothing(generator, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(f"<!-- example: {EXAMPLE} -->\n")
    generator["main"]([str(page)])
    fresh = page.read_text()
    generator["main"](["--check", str(page)])
    stale = fresh.replace("import", "imported")
    page.write_text(stale)
    with pytest.raises(SystemExit, match=r"page\.md.*run: python ops/generate_docs\.py"):
        generator["main"](["--check", str(page)])
    assert page.read_text() == stale
    generator["main"]([str(page)])
    assert page.read_text() == fresh


@pytest.mark.parametrize(
    ("page", "message"),
    [
        ("<!-- begin alerts -->\nProse.\n<!-- begin alerts -->\n<!-- end alerts -->", "matching"),
        ("<!-- api: NoSuchName -->", "unknown.*NoSuchName"),
        ("<!-- example: no/such/file.py -->", "unknown.*file.py"),
        (f'```python\nimport os\n--8<-- "{EXAMPLE}"\n```', "not supported"),
    ],
)
def test_a_broken_block_is_an_error_and_swallows_no_prose(generator, page, message):
    with pytest.raises(ValueError, match=message):
        generator["fill_page"](page)


@pytest.mark.parametrize("name", ["connect", "HttpClient.score", "RewardError.at"])
def test_a_rendered_signature_has_the_parameters_that_python_reports(generator, name):
    owner, _, method = name.partition(".")
    function = getattr(getattr(cluster, owner), method) if method else getattr(cluster, owner)
    page = generator["render_api"](owner)
    code = re.search(rf"# `{name}`\n\n```python\n(.*?)\n```", page, re.S)[1]
    rendered = ast.parse(f"{code}: ...").body[0].args
    actual = [one for one in inspect.signature(function).parameters.values() if one.name != "self"]
    for shown, kind in [
        (rendered.args, inspect.Parameter.POSITIONAL_OR_KEYWORD),
        (rendered.kwonlyargs, inspect.Parameter.KEYWORD_ONLY),
    ]:
        assert [one.arg for one in shown] == [one.name for one in actual if one.kind is kind]


def test_google_style_sections_become_markdown(generator):
    docstring = """Split off <think> and `<answer>`.

    Args:
        text: The response,
            on two lines.

    Returns:
        Two parts: reasoning
        and answer.

    Raises:
        ValueError: If it is empty.
    """
    function = griffe.Function("split", docstring=griffe.Docstring(docstring))

    assert generator["render_api"].__globals__["render_docstring"](function).split("\n\n") == [
        "Split off &lt;think> and `<answer>`.",
        "**Arguments:**",
        "- `text`: The response, on two lines.",
        "**Returns:** Two parts: reasoning and answer.",
        "**Raises:**",
        "- `ValueError`: If it is empty.",
    ]
