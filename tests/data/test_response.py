"""Every form in which reasoning arrives gives the same parsed response."""

import json

import numpy as np
import pytest

from cluster.data.fields import get_field, to_builtin
from cluster.data.response import parse_response, split_reasoning
from cluster.errors import IncompleteInput, InvalidInput
from cluster.types import ChatWithTools

USER = {"role": "user", "content": "7+5?"}
CHATML = "<|im_start|>user\n7+5?<|im_end|>\n<|im_start|>assistant\n"


def assistant(content, **fields):
    return {"role": "assistant", "content": content, **fields}


@pytest.mark.parametrize(
    "conversation",
    [
        ("7+5?", "<think>Add.</think> 12"),
        ([USER], "Add.\n</think>\n\n12"),
        (CHATML + "<think>\n", "Add.\n</think>\n12<|im_end|>"),
        ("Solve it. User: 7+5? Assistant: <think>", "Add.</think>12"),
        CHATML + "<think>Add.</think>12<|im_end|>",
        [USER, assistant("12", reasoning_content="Add.")],
    ],
)
def test_finished_reasoning(conversation):
    response = parse_response(conversation)
    assert response.reasoning == "Add."
    assert response.answer == "12"
    assert response.finished is True
    assert "".join(response.full_text.split()) == "<think>Add.</think>12"


@pytest.mark.parametrize(
    "conversation",
    [
        ("7+5?", "<think>Maybe 12"),
        ("7+5?", "Sure. <think>Maybe 12"),
        ("7+5?", "[THINK]Maybe 12"),
        ("7+5?", "<mm:think>Maybe 12"),
        (CHATML + "<think>\n", "Maybe 12"),
        ("Solve it. User: 7+5? Assistant: <think>", "Maybe 12"),
        [USER, assistant("", reasoning_content="Maybe 12")],
    ],
)
def test_unfinished_reasoning_has_no_answer(conversation):
    response = parse_response(conversation)
    assert response.reasoning == "Maybe 12"
    assert response.answer == ""
    assert response.finished is False
    assert "</think>" not in response.full_text


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("Use `<think>` and `</think>`.", "Use `<think>` and `</think>`."),
        ("<think>a</think>b<think>c</think> d", "b d"),
        ("<think>a</think>rude</think>polite", "rude</think>polite"),
        ("<think>a</think>12<think>or", ""),
        ("</think>12", "12"),
        ("Magistral writes [THINK] first.", "Magistral writes [THINK] first."),
        ("[THINK] Add. [/THINK] 12", "12"),
        ("<mm:think>Add.</mm:think>12", "12"),
        ("</mm:think>12", "12"),
    ],
)
def test_answer_is_the_text_outside_reasoning(text, answer):
    assert split_reasoning(text).answer == answer


def test_tool_calls_and_finish_reason():
    calls = [{"type": "function", "function": {"name": "add", "arguments": {}}}]
    turn = assistant(None, tool_calls=calls, reasoning_content="Call it.")
    chat = ChatWithTools([USER, turn], [{"name": "add"}])
    response = parse_response(chat)
    assert response.tool_calls == calls
    assert response.tools == chat.tools
    assert response.finished is True
    assert not parse_response(chat, {"finish_reason": "length"}).finished


def test_conversations_without_a_response_are_rejected():
    with pytest.raises(IncompleteInput, match="token ids"):
        parse_response([1, 2])
    with pytest.raises(InvalidInput, match="must be the assistant's"):
        parse_response([USER])


def test_nested_and_numpy_fields():
    row = {"a": {"b": np.array([0.1, np.nan], np.float32)}, "a.c": np.int64(2)}
    assert json.dumps(to_builtin(row)) == '{"a": {"b": [0.1, null]}, "a.c": 2}'
    values = [get_field(to_builtin(row), name) for name in ("a.b", "a.c", "a.d", "a.c.e")]
    assert values == [[0.1, None], 2, None, None]
