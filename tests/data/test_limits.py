"""A sample past a limit on nesting, messages or tools fails by itself, in every entry point."""

import json
import pickle

import pytest
from support.groups import write_lines

from cluster import ChatWithTools, Encoding
from cluster.calls import wire
from cluster.calls.options import CallOptions
from cluster.client.actor_call import make_score_arguments
from cluster.client.http.request import serialize_items
from cluster.config import EngineConfig
from cluster.data.conversation import Reader
from cluster.data.files.jsonl import BrokenRow, Row
from cluster.data.files.reader import read_rows
from cluster.data.limits import MAX_MESSAGES, MAX_NESTING, MAX_TOOLS, MAX_VALUES
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import InvalidInput
from cluster.integrations.samples import add_tools, build_conversation

USER = {"role": "user", "content": "Hi"}
REPLY = {"role": "assistant", "content": "Hello."}
GOOD = [USER, REPLY]
TEMPLATE = "{{ tools | tojson }}{{ x | tojson if x }}{{ messages | tojson }}"


def nest(depth):
    value = []
    for _ in range(depth - 1):
        value = [value]
    return value


def calling(arguments):
    call = {"type": "function", "function": {"name": "f", "arguments": arguments}}
    return [USER, {"role": "assistant", "content": "", "tool_calls": [call]}]


CYCLE = []
CYCLE += [CYCLE, CYCLE]
OVER_LIMITS = {
    "arguments": (calling({"x": nest(MAX_NESTING - 4)}), "message 1 is nested too deeply", True),
    "very deep": (calling({"x": nest(5000)}), "message 1 is nested too deeply", True),
    "cycle": (calling({"x": CYCLE}), "message 1 is nested too deeply", True),
    "prompt": (([{**USER, "content": nest(600)}], "Yes"), "message 0 is nested", False),
    "tools": (ChatWithTools(GOOD, [{"x": nest(600)}]), "`tools` is nested", False),
    "variables": (ChatWithTools(GOOD, (), {"x": nest(600)}), "`template_kwargs` is nested", False),
    "many tools": (ChatWithTools(GOOD, [{}] * (MAX_TOOLS + 1)), f"limit of {MAX_TOOLS}", False),
    "many values": (calling({"x": [0] * MAX_VALUES}), f"more than {MAX_VALUES} values", True),
    "many messages": ([USER] * MAX_MESSAGES + [REPLY], f"limit of {MAX_MESSAGES}", True),
}


@pytest.fixture(scope="module")
def encoder():
    return ChatEncoder.load(EngineConfig(model="tiny", chat_template=TEMPLATE))


def send_on_ray(conversations, fields=()):
    """Return the conversations as a client actor receives them."""
    arguments = make_score_arguments(conversations, CallOptions(fields=fields))
    arguments["conversations"] = wire.conversations_to_record(arguments["conversations"])
    return wire.conversations_from_record(pickle.loads(pickle.dumps(arguments))["conversations"])


@pytest.fixture(autouse=True)
def outside_a_job(monkeypatch):
    monkeypatch.setattr("cluster.client.actor_call.get_current_job_id", str)


@pytest.mark.parametrize("name", OVER_LIMITS)
def test_a_conversation_past_a_limit_fails_alone(encoder, name):
    conversation, message, sample_fault = OVER_LIMITS[name]
    for process in (encoder.encode_all, serialize_items, send_on_ray):
        first, error, last = process([GOOD, conversation, GOOD])
        assert not any(isinstance(one, Exception) for one in (first, last))
        assert isinstance(error, InvalidInput)
        assert message in error.message
        assert error.sample_fault == sample_fault


def test_deep_fields_fail_their_sample_in_the_clients():
    fields = [{"x": nest(MAX_NESTING - 1)}, {"x": nest(MAX_NESTING)}, {"x": nest(5000)}]
    for process in (serialize_items, send_on_ray):
        kept, *errors = process([GOOD] * 3, fields)
        assert not isinstance(kept, Exception)
        assert all("`fields` is nested too deeply" in error.message for error in errors)


def test_a_trainers_hook_passes_a_deep_rollout_on_for_its_own_error():
    prompt, completion = calling({"x": nest(5000)})
    built = build_conversation([prompt], [completion]), add_tools(GOOD, [{"x": nest(5000)}])
    assert all("nested too deeply" in error.message for error in serialize_items(built))


def test_a_conversation_at_the_limits_is_accepted(encoder):
    deepest = calling({"x": nest(MAX_NESTING - 5)})
    assert isinstance(encoder.encode_all([deepest])[0], Encoding)
    largest = [deepest, ChatWithTools(GOOD, [{}] * MAX_TOOLS), [REPLY] * MAX_MESSAGES]
    assert all(isinstance(item, bytes) for item in serialize_items(largest))
    assert send_on_ray([*largest, [1] * 2 * MAX_MESSAGES])[:3] == largest


def test_converting_calls_and_reasoning_leaves_the_input_unchanged():
    call = {"type": "function_call", "name": "g", "arguments": "{}", "call_id": "1"}
    thoughts = [{"type": "reasoning", "summary": [{"text": text}]} for text in "abc"]
    chat = [*calling({}), call, USER, *thoughts, REPLY]
    before = json.dumps(chat)
    _, called, _, reply = Reader(None)(chat)
    assert [one["function"]["name"] for one in called["tool_calls"]] == ["f", "g"]
    assert reply == {**REPLY, "reasoning_content": "a\nb\nc"}
    assert json.dumps(chat) == before


def test_a_deep_row_is_reported_and_the_others_are_read(tmp_path):
    rows = [{"messages": GOOD}, {"messages": GOOD, "x": nest(600)}, {"messages": GOOD}]
    array = tmp_path / "rows.json"
    array.write_text(json.dumps(rows))
    for path in (write_lines(tmp_path / "rows.jsonl", rows), array):
        read = list(read_rows(path))
        assert [type(row) for row in read] == [Row, BrokenRow, Row]
        assert "nested too deeply" in read[1].reason
