"""Compatible APIs: rejected input, other models' chat templates, and fuzzed request bodies."""

import asyncio
import json
import struct
from unittest.mock import AsyncMock, patch

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from starlette.testclient import TestClient
from support.http import INFO

from cluster import RewardError
from cluster.config import HttpConfig
from cluster.serving.http.app import build_http_app
from cluster.serving.http.dialects.table import map_endpoints

ENDPOINTS = map_endpoints(HttpConfig().dialects)
IMAGE = {"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "image_url"}]}
PAIR = {"text_1": "a", "text_2": "b"}
MODEL = "/v2/models/reward_model"
HEADER_LENGTH = "Inference-Header-Content-Length"


def test_every_path_requires_the_key_and_an_enabled_dialect(connect):
    locked = connect(keys="key")
    native = connect(dialects=())
    for path in ENDPOINTS:
        assert locked.post(path, json={}).status_code == 401
        opened = locked.post(path, json={}, headers={"Authorization": "Bearer key"})
        assert opened.status_code in (400, 422)
        assert native.post(path, json=PAIR).status_code == (400 if path == "/v1/score" else 404)


def test_probes_need_no_key_and_readiness_probes_need_a_replica(connect, scorer):
    client = connect(keys="key")
    alive = ["/v2", "/v2/health/live", MODEL, f"{MODEL}/config"]
    ready = ["/health_generate", "/v2/health/ready", f"{MODEL}/versions/1/ready"]
    assert {client.head(path).status_code for path in ("/health", *alive, *ready)} == {200}
    scorer.serving = False
    assert [path for path in alive + ready if client.get(path).status_code == 503] == ready


def test_a_probability_does_not_pass_through_a_second_sigmoid(scorer):
    app = build_http_app(scorer, HttpConfig(), activated=True)
    post = TestClient(app, base_url="http://localhost:8000").post
    [raw] = post("/predict", json={"inputs": "a", "raw_scores": True}).json()
    assert post("/predict", json={"inputs": "a"}).json() == [raw]
    assert post("/infinity/classify", json={"input": ["a"]}).json()["data"] == [[raw]]
    [item] = post("/classify", json={"input": "a", "use_activation": True}).json()["data"]
    assert item["probs"] == [raw["score"]]


def test_a_newly_deployed_adapter_is_not_mistaken_for_the_base_model(client, scorer):
    scorer.info = AsyncMock(return_value=INFO)  # cached, so without the new adapter
    for adapters in ([], ["kind"]):
        scorer.adapters = adapters
        assert client.post("/classify", json={"model": "kind", "input": "a"}).status_code == 200
    assert scorer.by == ["", "kind"]


UNSUPPORTED = {"instruction": "Be strict.", "truncate_prompt_tokens": 5, "max_tokens_per_doc": 5}
UNSUPPORTED |= {"chat_template": "{{ messages }}", "chat_template_kwargs": 5}
REJECTED = [
    ("/classify", {"messages": [IMAGE]}, "the sample has an image"),
    ("/get_reward", {"prompt": [IMAGE], "response": "yo"}, "the sample has an image"),
    ("/classify", {"messages": [], "input": None}, "`messages` must be a list of at least one"),
    ("/score", PAIR | {"chat_template_kwargs": {"thinking": 1}}, "thinking"),
    *(
        (path, body | {field: value}, f"`{field}`")
        for path, body in (("/score", PAIR), ("/rerank", {"query": "a", "documents": ["b"]}))
        for field, value in UNSUPPORTED.items()
    ),
]


@pytest.mark.thorough
@pytest.mark.parametrize(("path", "body", "message"), REJECTED)
def test_unsupported_input_is_rejected_instead_of_ignored(client, path, body, message):
    response = client.post(path, json=body)
    assert response.status_code == 400
    assert message in response.json()["error"]["message"]


BAD_ITEMS = [
    *(("/get_reward", "query", 5), ("/v1/score/evaluation", "messages", 5)),
    *(("/classify", "input", ""), ("/classify", "input", []), ("/classify", "text", "")),
    *(("/infinity/classify", "input", 5), ("/score", "text_2", 5)),
]


@pytest.mark.parametrize(("path", "key", "item"), BAD_ITEMS)
def test_parsing_stops_at_the_item_limit(connect, path, key, item):
    """An 8 MB body can hold four million invalid items, and creating an error for each is slow."""
    client = connect(max_items=3)
    init = RewardError.__init__
    with patch.object(RewardError, "__init__", autospec=True, side_effect=init) as errors:
        assert "more than 3" in client.post(path, json=PAIR | {key: [item] * 1000}).text
    assert errors.call_count == 4 + 1, "four item errors and one for the request"


CHAT = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "yo\nyo"}]
TEMPLATED = {
    "chatml": "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\nyo\nyo<|im_end|>\n",
    "llama3": "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\nhi<|eot_id|>"
    "<|start_header_id|>assistant<|end_header_id|>\n\nyo\nyo<|eot_id|>",
    "gemma": "<bos><start_of_turn>user\nhi<end_of_turn>\n<start_of_turn>model\nyo\nyo<end_of_turn>",
}


@pytest.mark.parametrize(("template", "text"), TEMPLATED.items(), ids=TEMPLATED)
def test_only_text_of_the_configured_template_is_scored_as_messages(
    connect, scorer, template, text
):
    client = connect(retemplate=template)
    assert client.post("/get_reward", json={"query": [text]}).status_code == 200
    assert scorer.asked[0][0] == [CHAT]
    with_tail = client.post("/get_reward", json={"query": [f"{text}tail"]})
    assert with_tail.status_code == 400
    assert "cannot be read back into messages" in with_tail.text
    for broken in ("plain text", f"head{text}"):
        response = client.post("/get_reward", json={"query": [broken]})
        assert response.status_code == 400
        assert f"does not use the {template} chat template" in response.text


def test_text_of_another_template_is_recognised_and_named(client):
    responses = [client.post("/get_reward", json={"query": [text]}) for text in TEMPLATED.values()]
    assert len({response.text for response in responses}) == 1
    assert [response.headers.get("X-Retemplated") for response in responses] == [
        "chatml",
        None,
        "gemma",
    ]


@pytest.mark.parametrize(("n_chars", "where"), [(10, "loop"), (200_000, "thread")])
def test_templates_of_a_large_body_are_not_read_on_the_event_loop(client, scorer, n_chars, where):
    def split_query(query, prompt):
        return "loop" if asyncio._get_running_loop() else "thread"

    with patch("cluster.serving.http.dialects.trainers.split_query", split_query):
        client.post("/get_reward", json={"query": ["a"], "prompts": ["a" * n_chars]})
    assert scorer.asked[0][0] == [where]


# Triton's tensors, as binary data after the JSON header.

HI = struct.pack("<I", 2) + b"hi"


def tensor(size=6, name="sentences", shape=(1, 1), datatype="BYTES"):
    parameters = {"binary_data_size": size}
    return {"name": name, "shape": shape, "datatype": datatype, "parameters": parameters}


def tokens(shape, *lengths):
    """Return the inputs and binary data for two token ids with these sequence lengths."""
    n = len(lengths)
    inputs = (
        tensor(16, "tokens", shape, "INT64"),
        tensor(8 * n, "sequence_lengths", [n, 1], "INT64"),
    )
    return {"inputs": inputs, "data": struct.pack(f"<{2 + n}q", 1, 1, *lengths)}


def infer(client, data=HI, length=None, **fields):
    head = json.dumps({"inputs": [tensor()]} | fields).encode()
    headers = {HEADER_LENGTH: length or str(len(head))}
    return client.post(f"{MODEL}/infer", content=head + data, headers=headers)


ADD_EOS = tensor(1, "add_EOS", datatype="BOOL")
MALFORMED = [
    ({"inputs": [tensor(7)]}, "exceeds the rest of the body"),
    ({"inputs": [tensor(True)]}, "exceeds the rest of the body"),
    ({"inputs": [tensor(5)]}, "1 bytes of the body belong to no input"),
    *(({"inputs": [tensor(n)], "data": HI[:n]}, "ends within an element") for n in (3, 5)),
    ({"inputs": [tensor(shape=[2, 1])]}, "does not match its shape"),
    ({"inputs": [tensor(shape=[1, 1, 1])]}, "a shape of one or two"),
    ({"inputs": [tensor(12, shape=[1, 2])], "data": HI + HI}, "one text per sample"),
    ({"inputs": [tensor(datatype="FP32")]}, "datatype BYTES"),
    ({"inputs": [tensor(name="words")]}, "unknown input 'words'"),
    ({"inputs": [tensor(), tensor()], "data": HI + HI}, "twice"),
    ({"inputs": [tensor(), ADD_EOS], "data": HI + b"\1"}, "`add_EOS` must be false"),
    ({"inputs": [], "data": b""}, "must have either the input `sentences`"),
    (tokens([1, 2], 3), "must be from 1 to 2"),
    (tokens([2], 1), "the shape [N, T]"),
    (tokens([1, 2], 1, 0), "with N `sequence_lengths`"),
    ({"parameters": []}, "`parameters` must be an object"),
    ({"outputs": [{"name": "exceeded"}]}, "may only name rewards"),
    ({"outputs": [{"name": "rewards", "parameters": {"classification": 2}}]}, "classification"),
    ({"outputs": [{"name": "rewards", "parameters": {"binary_data": 1}}]}, "true, false"),
    *(({"length": length}, HEADER_LENGTH) for length in ("-1", "x", "10000", "9" * 5000)),
]


def test_malformed_tensors_are_rejected_with_the_reason(client):
    for fault, message in MALFORMED:
        response = infer(client, **fault)
        assert response.status_code == 400, fault
        assert message in response.json()["error"]


# Generated bodies, without shrinking, which takes minutes here.

UNSHRUNK = settings(phases=[Phase.generate], suppress_health_check=list(HealthCheck))
NUMBERS = st.integers() | st.floats(allow_nan=False, allow_infinity=False)
SCALARS = st.none() | st.booleans() | NUMBERS | st.text(max_size=5)
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner, max_size=3), max_leaves=6)
KEYS = sorted({key for ends in ENDPOINTS.values() for end in ends for key in end.keys})
KEYS += ["documents", "items", "text_2", "priority", "use_activation", "truncate_prompt_tokens"]
KEYS += ["truncation_side", "encoding_format", "top_n", "task", "chat_template", "labels"]
TENSOR = {
    "name": st.sampled_from(["sentences", "tokens", "sequence_lengths", "add_EOS", 5]),
    "datatype": st.sampled_from(["BYTES", "INT64", "BOOL", None]),
    "shape": st.lists(st.integers(-1, 3) | st.sampled_from([2**63, 10**20, None]), max_size=3),
}
DATA = {
    "data": st.lists(st.integers() | st.text(max_size=3) | st.lists(st.integers())),
    "parameters": st.fixed_dictionaries({"binary_data_size": st.integers(-1, 40)}),
}


@pytest.mark.thorough
@settings(UNSHRUNK, max_examples=150)
@given(st.sampled_from(list(ENDPOINTS)), st.dictionaries(st.sampled_from(KEYS), VALUES, max_size=4))
def test_no_request_body_causes_a_server_error(client, path, body):
    assert client.post(path, json=body).status_code in (200, 400, 413, 422)


@pytest.mark.thorough
@settings(UNSHRUNK, max_examples=300)
@given(st.lists(st.fixed_dictionaries(TENSOR, optional=DATA), max_size=3), st.binary(max_size=40))
def test_no_tensor_causes_a_server_error(client, inputs, data):
    assert infer(client, data, inputs=inputs).status_code in (200, 400)
