"""Messages in the formats of trainers and datasets become the same validated chat everywhere."""

import pyarrow as pa
import pytest
from support.public_templates import answer, result, system, user

from cluster import ChatWithTools
from cluster.data.conversation import Reader
from cluster.data.converter import BUILT_IN
from cluster.data.files.formats import ask_of, parse_prompt
from cluster.errors import InvalidInput
from cluster.integrations.samples import build_conversation, messages_to_conversation
from cluster.serving.http.item_parser import parse_item

ASKED = user("Weather in Rome?")


def call(arguments, **fields):
    function = {"name": "look_up", "arguments": arguments}
    return answer("", tool_calls=[{"id": "1", "type": "function", "function": function}], **fields)


def text(kind, value):
    return {"type": kind, "text": value}


ITEMS = [
    {"type": "message", "role": "user", "content": [text("input_text", ASKED["content"])]},
    {"type": "reasoning", "id": "r", "summary": [text("summary_text", "Look it up.")]},
    {"type": "function_call", "call_id": "1", "name": "look_up", "arguments": '{"city": "Rome"}'},
    {"type": "function_call_output", "call_id": "1", "output": "Sunny"},
    {"type": "reasoning", "id": "s", "summary": [], "encrypted_content": "abc"},
    {"type": "message", "role": "assistant", "content": [text("output_text", "It is sunny.")]},
]
EPISODE = [
    ASKED,
    call('{"city": "Rome"}', reasoning_content="Look it up."),
    result("Sunny", tool_call_id="1"),
    answer("It is sunny."),
]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ([user("Hi", role="human"), answer("Ho", role="gpt")], [user("Hi"), answer("Ho")]),
        ([ASKED, answer("Sun", thinking="Hm.")], [ASKED, answer("Sun", reasoning_content="Hm.")]),
        ([ASKED, call("")], [ASKED, call({})]),
        ([ASKED, call(None)], [ASKED, call({})]),
        ([ASKED, call({"city": None})], [ASKED, call({"city": None})]),
        (ITEMS, EPISODE),
    ],
)
def test_the_encoder_hooks_and_files_read_the_same_messages(given, expected):
    [from_row] = ask_of({"messages": given}).conversations
    for conversation in (given, messages_to_conversation(given), from_row):
        assert Reader(None)(conversation) == expected


def test_the_nulls_of_an_arrow_table_are_removed():
    chats = [
        [ASKED | {"tool_calls": None}, call(arguments), result("Sunny")]
        for arguments in ({"city": "Rome"}, {"zone": "CET"})
    ]
    tools = [
        [{"name": "f", "parameters": {"properties": {key: {"type": "string"}}}}] for key in "ab"
    ]
    row = pa.table({"prompt": chats, "tools": tools}).to_pylist()[0]
    expected = [ASKED, *chats[0][1:]]
    assert Reader(None)(ChatWithTools(row["prompt"], row["tools"])) == ChatWithTools(
        expected, tools[0]
    )
    written = call({"city": None})
    assert Reader(None)(build_conversation(row["prompt"], [written])) == [*expected, written]


def test_a_row_in_the_format_of_the_responses_api():
    tool = {"type": "function", "name": "look_up", "parameters": {}}
    request = {"instructions": "Be brief.", "input": ITEMS[:1], "tools": [tool]}
    row = {"responses_create_params": request, "response": {"output": ITEMS[1:]}, "question": "?"}
    nested = {"type": "function", "function": {"name": "look_up", "parameters": {}}}

    [chat] = ask_of(row).conversations
    assert Reader(None)(chat) == ChatWithTools([system("Be brief."), *EPISODE], [nested])
    assert Reader(None)(parse_prompt(row)) == [system("Be brief."), ASKED]

    with pytest.raises(InvalidInput, match=r"`response\.output` has no items"):
        ask_of(row | {"response": {"output": []}})

    request["input"] = [user([text("input_text", "What is this?"), {"type": "input_image"}])]
    read = Reader(None)(*ask_of(row).conversations).messages[1]
    image = {"images": [{"type": "input_image"}], "image_places": [[len("What is this?")] * 2]}
    assert read == user("What is this?") | image

    request["input"] = [user([text("input_text", "What is this?"), {"type": "input_file"}])]
    with pytest.raises(InvalidInput, match="not of type 'input_file'"):
        Reader(None)(*ask_of(row).conversations)


@pytest.mark.parametrize(
    "items",
    [
        [{"type": "reasoning", "summary": []}],
        [ASKED, {"type": "reasoning", "content": 3}],
        [ASKED, answer("", tool_calls=3), ITEMS[2]],
    ],
)
def test_malformed_items_are_invalid_input(items):
    with pytest.raises(InvalidInput):
        Reader(None)(ask_of({"messages": items}).conversations[0])


def test_a_pair_with_tools_is_read_alike_over_http():
    pair = ([ASKED], "analysisHm.assistantfinalSunny.")
    tools = [{"name": "look_up"}]
    [item] = parse_item(0, {"prompt": pair[0], "response": pair[1], "tools": tools})
    expected = ChatWithTools([ASKED, answer("Sunny.", reasoning_content="Hm.")], tools)
    for conversation in (item.conversation, ChatWithTools(pair, tools)):
        assert BUILT_IN.read(conversation).chat == expected
