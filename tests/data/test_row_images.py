"""Images in a column of a row, columns that a model would miss, and the layouts of math sets."""

import base64
import json

import pytest

from cluster.data.conversation import check_messages
from cluster.data.files.formats import ask_of, parse_prompt
from cluster.data.image_places import mark_images
from cluster.data.images import unwrap_source
from cluster.data.media import list_images
from cluster.errors import InvalidInput

PNG = b"\x89PNG\r\n\x1a\n" + bytes(40)
ROW = {"prompt": "Which?", "response": "Red."}


def image(source):
    return {"type": "image", "image": source}


def text(value):
    return {"type": "text", "text": value}


def user(content):
    return {"role": "user", "content": content}


def show(chat):
    """Return the text that a model gets, with a mark for each image, and the images."""
    checked = check_messages(chat, allow_media=True)
    return mark_images(checked, "#"), [*map(unwrap_source, list_images(checked))]


def assistant(content):
    return {"role": "assistant", "content": content}


@pytest.mark.parametrize(
    ("cells", "source"),
    [
        ({"images": ["a.png"]}, "a.png"),
        ({"images": "a.png"}, "a.png"),
        ({"images": "['a.png']"}, "a.png"),
        ({"images": [base64.b64encode(PNG).decode()]}, PNG),
        ({"images": [{"bytes": PNG, "path": "gone.png"}]}, PNG),
        ({"images": [{"bytes": f"data:image;base64,{base64.b64encode(PNG).decode()}"}]}, PNG),
        ({"images": [{"bytes": None, "path": "a.png"}]}, "a.png"),
        ({"images": [{"image": "file:///a.png", "max_pixels": 9}]}, "file:///a.png"),
        ({"image": {"bytes": PNG, "path": None}}, PNG),
    ],
)
def test_each_form_of_an_image_takes_the_place_of_its_tag(cells, source):
    row = {"prompt": [user("See <image>. Which?")], "response": "Red.", **cells}

    prompt = [user([text("See "), image(source), text(". Which?")])]
    assert ask_of(row).conversations == ((prompt, "Red."),)
    assert parse_prompt(row) == prompt


@pytest.mark.parametrize(
    ("prompt", "content"),
    [
        ("Which?", [image("a"), image("b"), text("Which?")]),
        ("Answer:", [image("a"), image("b"), text("Answer:")]),
        ("Or <image>?", [image("a"), text("Or "), image("b"), text("?")]),
        ([user([text("<image>or<image>")])], [image("a"), text("or"), image("b")]),
        (
            [user([{"type": "image", "text": None}, text("or"), {"type": "image"}])],
            [image("a"), text("or"), image("b")],
        ),
        ([user([image("a"), text("or"), image("b")])], [image("a"), text("or"), image("b")]),
    ],
)
def test_images_fill_empty_parts_and_tags_and_otherwise_come_first(prompt, content):
    row = {"prompt": prompt, "responses": ["x", "y"], "figures": ["a", "b"]}

    query = ask_of(row, {"images": "figures"})

    assert [(show(chat), reply) for chat, reply in query.conversations] == [
        (show([user(content)]), reply) for reply in "xy"
    ]


def test_a_later_turn_keeps_its_image_and_a_tag_of_the_policy_is_text():
    turns = [("human", "<image>Who?"), ("gpt", "<image>"), ("human", "And?<image>"), ("gpt", "B")]
    row = {"conversations": [{"from": r, "value": v} for r, v in turns], "images": ["a", "b"]}

    [chat] = ask_of(row).conversations

    first = user([image("a"), text("Who?")])
    assert chat == [first, assistant("<image>"), user([text("And?"), image("b")]), assistant("B")]


def test_the_placeholder_of_a_templated_prompt_gets_the_image():
    question = "<|vision_start|><|image_pad|><|vision_end|>Which?"
    prompt = f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n"

    [chat] = ask_of({"prompt": prompt, "response": "Red.", "images": ["a"]}).conversations

    assert chat == [user([image("a"), text("Which?")]), assistant("Red.")]


def test_the_rejected_side_of_an_ms_swift_pair_can_have_its_own_images():
    row = {"messages": [user("<image>Which?"), assistant("Red.")], "images": ["a"]}
    row |= {"rejected_response": "Blue.", "rejected_images": ["b"]}

    chosen, rejected = map(json.dumps, ask_of(row).conversations)

    assert json.dumps(image("a")) in chosen
    assert json.dumps(image("b")) in rejected


@pytest.mark.parametrize(
    "cell",
    [
        *(None, [], "", "[]", "nan", {"bytes": None, "path": None}),
        *(" ", "null", "N/A", [None], [""], {"url": ""}, [{"bytes": b"", "path": None}]),
    ],
)
def test_a_row_without_images_is_text(cell):
    assert ask_of({**ROW, "images": cell}) == ask_of(ROW)
    assert ask_of({**ROW, "image_url": cell, "options": cell}, has_model=True).conversations


@pytest.mark.parametrize(
    ("cells", "message"),
    [
        ({"prompt": "<image><image>", "images": ["a"]}, "has 1, but the messages have 2 `<image>`"),
        ({"prompt": [user([{"type": "image"}])], "images": ["a", "b"]}, "have 1 image part;"),
        ({"images": ["a", None]}, "must be a path.*--columns images="),
        ({"images": [{"src": "a.png"}]}, "must be a path.*--columns images="),
        ({"images": 3}, "must be a path.*--columns images="),
    ],
)
def test_images_that_do_not_fit_are_refused(cells, message):
    with pytest.raises(InvalidInput, match=message):
        ask_of(ROW | cells)


@pytest.mark.parametrize(
    ("cells", "remedy"),
    [
        ({"image_path": "a.png"}, "--columns images=image_path, .* --columns image_path="),
        ({"imageUrl": "https://example.com/a.png"}, "--columns images=imageUrl"),
        ({"image_1": {"bytes": PNG}}, "--columns images=image_1"),
        ({"image_url": [None, {"src": "a.png"}]}, "--columns images=image_url"),
        ({"images": ["a"], "image_2": "b"}, "one list in `images`"),
        ({"options": "['Red', 'Blue']"}, "add the options to the prompt, .* --columns options="),
        ({"options": {"A": "Red"}}, "--columns options="),
        ({"choices": ["Red", "Blue"]}, "--columns choices="),
        ({"choices": ["yes", "no"], "response": "B"}, "--columns choices="),
        ({"A": "Red", "B": "Blue", "C": None}, "--columns A="),
        ({"option_a": "Red", "option_b": "Blue"}, "--columns option_a="),
        ({"image_path": "figures/0001"}, "--columns images=image_path"),
        ({"image_url": "example.com/a.png"}, "--columns images=image_url"),
        ({"file_name": "0001.JPG"}, "--columns images=file_name"),
        ({"file_name": "0001.wav"}, "may hold audio.* --columns file_name="),
        ({"video_path": "clips/1"}, "may hold video.* --columns video_path="),
    ],
)
def test_a_column_that_a_model_would_miss_is_refused(cells, remedy):
    with pytest.raises(InvalidInput, match=remedy):
        ask_of(ROW | cells, has_model=True)


@pytest.mark.parametrize(
    ("cells", "columns", "sent"),
    [
        ({"image_path": "a.png"}, {"images": "image_path"}, ()),
        ({"image_path": "a.png"}, {"image_path": ""}, ()),
        ({"image_path": "a.png"}, {"images": ""}, ()),
        ({"image_path": "a.png", "image": {"bytes": PNG}}, {}, ()),
        ({"image_1": "a.png", "image_2": None}, {"images": "image_1"}, ()),
        ({"image_path": "", "image_id": "7", "options": "[]"}, {}, ()),
        ({"prompt": "Which?\nA. Red\nB. Blue", "options": ["Red", "Blue"]}, {}, ()),
        ({"options": {"temperature": 0.7}}, {}, ()),
        ({"options": ["Red", "Blue"]}, {}, ["options"]),
        ({"options": {"reasoning_effort": "high", "stop": "END"}}, {}, ()),
        ({"choices": ["Yes", "No"]}, {}, ()),
        ({"image_url": "python:3.11-slim"}, {}, ()),
        ({"image_url": "ghcr.io/org/sandbox"}, {}, ()),
        ({"image_url": "localhost:5000/swe/django__django-1:latest"}, {}, ()),
        ({"file_name": "main.py", "A": "a note"}, {}, ()),
        ({"prompt": "Red or blue?", "A": "Red", "B": "Blue"}, {}, ()),
        ({"A": "Red", "B": "Blue", "C": "Green"}, {"A": ""}, ()),
    ],
)
def test_a_column_that_is_read_ignored_or_empty_is_accepted(cells, columns, sent):
    assert ask_of(ROW | cells, columns, has_model=True, sent=sent).conversations


@pytest.mark.parametrize(
    "options",
    [
        ["A)dark red", "B)blue"],
        ["(A)dark red", "(B)blue"],
        ["Dark red.", "Blue."],
        ["dark red", "blue", "N/A"],
        ["dark red", "blue", None],
        "a ) dark red , b ) blue",
        "dark red|blue",
        "A. dark red;\nB. blue",
    ],
)
def test_a_prompt_may_lay_out_its_options_differently(options):
    row = {"prompt": "Which?\nA. dark red\nB. blue", "response": "B", "options": options}

    assert ask_of(row, has_model=True).conversations
    with pytest.raises(InvalidInput, match="--columns options="):
        ask_of(row | {"prompt": "Which?\nA. dark red\nB. green"}, has_model=True)


@pytest.mark.parametrize(
    ("question", "options"),
    [
        ("Which hold? (a) 1 < 2 (b) 2 < 1 and (c) 1 < 3", ["(a) and (b)", "(a) and (c)"]),
        ("Order these: (a) noon (b) dusk (c) dawn", ["(a) (b) (c)", "(c) (a) (b)"]),
        ("Sort 3, 1, 2.", "A. 1, 2, 3\nB. 3, 2, 1"),
        ("Sort 3, 1, 2.", "1, 2, 3|3, 2, 1"),
        ("Which vitamin does sunlight produce?", ["A", "C", "D", "E"]),
        ("Which offspring of Aa parents shows the recessive trait?", ["AA", "Aa", "aa"]),
    ],
)
def test_the_pieces_of_an_option_in_the_question_are_not_the_option(question, options):
    row = {"prompt": question, "response": "B", "options": options}

    with pytest.raises(InvalidInput, match="--columns options="):
        ask_of(row, has_model=True)
    assert ask_of(row | {"prompt": f"{question} {options}"}, has_model=True).conversations


@pytest.mark.parametrize(
    "cells", [{"responses": ["red", "blue"]}, {"chosen": "blue", "rejected": "red"}]
)
def test_options_that_are_all_scored_as_responses_need_not_be_in_the_prompt(cells):
    row = {"prompt": "The sky is", "choices": ["red", "blue"], **cells}

    assert ask_of(row, has_model=True).conversations
    with pytest.raises(InvalidInput, match="--columns choices="):
        ask_of(row | {"choices": ["red", "blue", "green"]}, has_model=True)


@pytest.mark.parametrize("name", ["question", "problem"])
def test_an_answer_beside_a_solution_is_not_taken_for_the_response(name):
    row = {name: "1 + 1?", "solution": "It is 2.", "answer": "2"}

    with pytest.raises(InvalidInput, match=r"may be in `solution`.*--columns response=NAME"):
        ask_of(row)
    assert ask_of(row, {"response": "solution"}).conversations == (([user("1 + 1?")], "It is 2."),)
    assert ask_of(row, {"response": "answer"}).conversations == (([user("1 + 1?")], "2"),)
    assert ask_of(row | {"output": "Two."}).conversations == (([user("1 + 1?")], "Two."),)


@pytest.mark.parametrize(
    "row",
    [
        ROW,
        {"messages": [{"role": "system", "content": "Be brief."}, user("Add.")], "response": "2"},
        {"chosen": [user("Add."), assistant("2")], "rejected": [user("Add."), assistant("3")]},
    ],
)
def test_problem_is_not_the_prompt_of_a_row_that_has_one(row):
    assert ask_of({**row, "problem": "1 + 1?"}) == ask_of(row)
