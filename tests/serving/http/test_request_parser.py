"""The error messages of the native routes for invalid items, fields and JSON."""

import json

import pytest

GOOD = {"ids": [1, 2]}
GROUP = {"prompt": "hi", "responses": ["a", "b"]}
USER = {"role": "user", "content": "hi"}
PARTS = [{"type": "text", "text": "x"}, {"type": "file", "file": {"file_id": "a"}}]
ITEMS = [
    (17, "an item must be an object with the keys {messages}, {prompt, response},"),
    ({"prompt": "hi", "respons": "x"}, "found keys 'prompt', 'respons'"),
    ({"\ud800" + "k" * 9999: 1}, f"found keys '\\ud800{'k' * 39}...'"),
    ({"text": "x", "tools": []}, "an item must have the keys"),
    ({"messages": []}, "the conversation is empty"),
    ({"messages": "hi"}, "`messages` must be a list of messages, not a string"),
    ({"messages": [1, 2]}, "message 0 must be an object with role and content"),
    ({"messages": [{"role": "user"}]}, "message 0 must be an object with role and content"),
    ({"messages": [USER, {**USER, "content": PARTS}]}, "message 1: part 1 of content must be"),
    ({"prompt": None, "response": "x"}, "`prompt` must be a string or a list of messages"),
    ({"prompt": "hi", "response": ["x"]}, "`response` must be a string, not a list"),
    ({"prompt": "hi", "responses": "x"}, "`responses` must be a list of at least one string"),
    ({"prompt": "hi", "responses": [3]}, "a response must be a string, not a number"),
    ({"text": 5}, "`text` must be a string, not a number"),
    ({"text": "\ud800"}, "lone surrogate at character 0"),
    ({"ids": []}, "`ids` must be a list of at least one integer, not an empty list"),
    ({"ids": [True]}, "`ids` must be integers, but position 0 is a boolean"),
    ({"ids": [1, 1.5]}, "`ids` must be integers, but position 1 is a number"),
    ({"ids": [10**30]}, "outside the vocabulary"),
    ({"ids": [99999]}, "outside the vocabulary"),
]


def get_error_message(response, status=400, code="invalid_input"):
    assert response.status_code == status
    assert response.json()["error"]["code"] == code
    return response.json()["error"]["message"]


def test_an_invalid_item_gets_its_reason_and_does_not_affect_the_others(client, metrics):
    items = [GOOD, *(item for item, _ in ITEMS), GOOD]
    response = client.post("/v1/score", content=json.dumps({"conversations": items}))
    assert response.status_code == 200
    first, *failed, last = response.json()["results"]
    assert first["reward"] == last["reward"]
    for index, (result, (_, message)) in enumerate(zip(failed, ITEMS, strict=True), 1):
        error = result["error"]
        assert error["code"] == "invalid_input"
        assert error["item"] == index
        assert result["item"] == index
        assert message in error["message"]
    assert metrics.totals.errors["invalid_input"] >= 12, (
        "the scorer counts the items that it rejects"
    )


def transform(name, **parameters):
    return {"transforms": [{"name": name, "parameters": parameters}]}


INVALID_FIELDS = [
    ({"deadline": 3}, "unknown keys 'deadline'; known keys: adapter, "),
    ({"priority": 1.5}, "priority must be an integer"),
    ({"priority": True}, "priority must be an integer"),
    ({"priority": 10**30}, "from -1000 to 1000"),
    ({"priority": 6}, "priority over HTTP must be at most 5"),
    ({"deadline_s": 0}, "above 0"),
    ({"step": -1}, "step must be an integer from 0"),
    ({"deadline_s": "5"}, "finite number of seconds"),
    ({"transforms": "centre"}, "must be a list"),
    ({"transforms": ["center"]}, "centre"),
    ({"transforms": [5]}, "name"),
    ({"transforms": [{"name": "clip", "low": 1}]}, "low"),
    (transform("clip", lower=1), "lower"),
    (transform("clip", low=2, high=1), "low <= high"),
    (transform("clip", low=10**400, high=10**401), "clip"),
    (transform("affine", mean=10**400, std=1), "affine"),
    (transform("normalise", epsilon=[1.0, 2.0]), "must be a number"),
    (transform("whiten", moments=5), "whiten"),
    (transform("whiten", moments={"count": 1}), "running whitening"),
    ({"responses": []}, "`responses` must be a list of at least one string"),
    ({"responses": [1, 2]}, "a response must be a string"),
    ({"prompt": None}, "`prompt` must be"),
    ({"prompt": []}, "the conversation is empty"),
]


@pytest.mark.thorough
@pytest.mark.parametrize(("fault", "message"), INVALID_FIELDS)
def test_an_invalid_field_fails_the_request_with_its_reason(connect, fault, message):
    assert message in get_error_message(
        connect(max_priority=5).post("/v1/rank", json=GROUP | fault)
    )


TEXT = b'{"conversations": [{"text": "hi"}]}'
IDS = b'{"conversations": [{"ids": [%b]}]}'
BODIES = {
    "is not JSON": [b"", TEXT[:-1], TEXT + b", {}", b"\xef\xbb\xbf" + TEXT, IDS % (b"1" * 5000)],
    "is not UTF-8": [TEXT.decode().encode("utf-16"), TEXT.replace(b"hi", b"\xed\xa0\x80")],
    "is not a JSON number": [b'{"a": NaN}', b'{"a": -Infinity}'],
    "nested too deeply": [
        b"[" * 20_000,
        b'{"conversations": [{"messages": [%b]}]}' % (b'{"a":' * 20_000 + b"1" + b"}" * 20_000),
    ],
    "appears twice": [b'{"x": [{"b": 1, "b": 1}]}', b'{"a": {}, "\\u0061": 1}'],
    "must be a JSON object, not": [b"[]", b"null", b"true", b'"x"', b"1"],
    "must have `conversations`": [b"{}"],
    "`conversations` must be a list, not an object": [b'{"conversations": {}}'],
    "known keys: adapter, conversations, ": [b'{"conversations": [], "deadline": 3}'],
    "finite number": [b'{"conversations": [], "deadline_s": 1e999}'],
    "message 0": [b'{"conversations": [{"messages": %b%b}]}' % (b"[" * 500, b"]" * 500)],
    "outside the vocabulary": [IDS % b"-1", IDS % (b"1" * 4000)],
    # As an array of strings, the second would take 160 GB.
    "integers": [IDS % b"1e999", IDS % (b'"%b"' % (b"x" * 2_000_000) + b',"y"' * 20_000)],
}


@pytest.mark.thorough
@pytest.mark.parametrize("message", BODIES)
def test_a_malformed_body_is_rejected_and_later_requests_succeed(client, message):
    for body in BODIES[message]:
        assert message in get_error_message(client.post("/v1/score", content=body))
    assert client.post("/v1/score", content=TEXT.replace(b"hi", b"a\\u0000b")).status_code == 200


@pytest.mark.parametrize("value", ["{}", "[]", '["",""]'])
def test_many_tiny_json_values_are_rejected_but_braces_in_a_string_are_not(client, value):
    many = ",".join([value] * 100_000)
    tiny_values = client.post("/v1/score", content=f'{{"conversations": [{many}]}}')
    assert "per 16 bytes" in get_error_message(tiny_values, 413, "too_long")
    assert client.post("/v1/score", json={"conversations": [{"text": many}, GOOD]}).is_success


LONG_PARTS = [PARTS[0], {"type": "text", "text": "x" * 32}]
SIZES = [  # a value or 16 characters count as a token, and a prompt counts for each response
    ("max_items", 3, [GOOD, GROUP]),
    ("max_items", 2, GROUP),
    ("max_tokens_per_request", 9, [{"ids": [1] * 7}, {"text": "x" * 32}]),
    ("max_tokens_per_request", 31, {"prompt": "x" * 160, "responses": ["a", "b", "y" * 16]}),
    ("max_tokens_per_request", 5, [{"messages": [USER | {"content": 3}]}, {"text": 3}, GOOD]),
    ("max_tokens_per_request", 12, [{"messages": [{"role": "assistant", "content": LONG_PARTS}]}]),
]


@pytest.mark.thorough
@pytest.mark.parametrize(("limit", "size", "payload"), SIZES)
def test_a_request_over_a_limit_is_rejected_before_it_is_encoded(
    connect, scorer, limit, size, payload
):
    route, body = (
        ("rank", payload) if "prompt" in payload else ("score", {"conversations": payload})
    )
    assert get_error_message(
        connect(**{limit: size - 1}).post(f"/v1/{route}", json=body), 413, "too_long"
    )
    assert scorer.asked == []
    assert connect(**{limit: size}).post(f"/v1/{route}", json=body).status_code == 200


def test_the_roles_human_and_gpt_are_the_user_and_the_assistant(client):
    def item(*roles):
        return {"messages": [{"role": role, "content": "Hi"} for role in roles]}

    items = [item("human", "gpt"), item("user", "assistant")]
    first, second = client.post("/v1/score", json={"conversations": items}).json()["results"]
    assert first["reward"] == second["reward"]


def test_a_huge_per_turn_expansion_is_rejected_before_anything_is_encoded(client, scorer):
    turns = [{"role": role, "content": "Hi"} for role in ("user", "assistant") * 500]
    item = {"prompt": turns[:-1], "responses": ["Yes"] * 20}
    response = client.post("/v1/score", json={"conversations": [item], "per_turn": True})
    assert response.status_code == 413
    assert scorer.asked == []
    assert "per_turn expands the request" in response.json()["error"]["message"]


@pytest.mark.thorough
@pytest.mark.parametrize("depth", [200, 600, 5000])
@pytest.mark.parametrize("key", ["fields", "tools", "chat_template_kwargs", "messages", "group"])
def test_a_deeply_nested_item_fails_alone(client, key, depth):
    item = json.dumps({"messages": [USER], key: ["@"] if key in ("tools", "messages") else "@"})
    deep = item.replace('"@"', '{"x":' * depth + "0" + "}" * depth)
    body = f'{{"conversations": [{json.dumps(GOOD)}, {deep}]}}'
    good, failed = client.post("/v1/score", content=body).json()["results"]
    assert "reward" in good
    assert ("a group id" if key == "group" else "nested too deeply") in failed["error"]["message"]


def test_too_many_tools_fail_each_response_of_their_item_only(client):
    group = {"prompt": "hi", "responses": ["a"] * 1000, "tools": [{"name": "function"}] * 5000}
    good, *failed = client.post("/v1/score", json={"conversations": [GOOD, group]}).json()[
        "results"
    ]
    assert "reward" in good
    assert ["5000 tools" in result["error"]["message"] for result in failed] == [True] * 1000


@pytest.mark.thorough
@pytest.mark.parametrize(
    "shared",
    [
        {"prompt": [{"role": "user", "content": ""}] * 900},
        {"prompt": "hi", "tools": [{"name": ""}] * 2000},
        {"prompt": "hi", "chat_template_kwargs": {"documents": ["x" * 20_000]}},
        {"prompt": [{"role": "assistant", "content": "", "reasoning": "x" * 20_000}, USER]},
    ],
    ids=["messages", "tools", "variables", "reasoning"],
)
def test_every_shared_part_counts_once_per_response_before_scoring(client, scorer, shared):
    body = {"conversations": [{**shared, "responses": ["a"] * 4000}]}
    assert "tokens" in get_error_message(client.post("/v1/score", json=body), 413, "too_long")
    assert not scorer.asked
