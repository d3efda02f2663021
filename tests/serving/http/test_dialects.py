"""Dialects beyond their exchanges: what they refuse, whose a shared path is, any body at all."""

import asyncio
import json
import struct
from typing import Any

import hypothesis
import pytest
from hypothesis import strategies as st
from support.fuzzing import generated

from cluster.config import HttpConfig
from cluster.errors import InvalidInput, TooLong
from cluster.serving.http.api_keys import KeyRing
from cluster.serving.http.dialects.routes import answer
from cluster.serving.http.dialects.table import by_path, taking
from cluster.serving.http.dialects.triton import HEADER_LENGTH, PROBES
from cluster.serving.http.limits import BodyReader, RequestLimit
from cluster.serving.http.service import Service

ENDPOINTS = by_path(HttpConfig().dialects)
IMAGE = {"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "image_url"}]}
PAIR = {"text_1": "a", "text_2": "b"}
RERANK = {"query": "a", "documents": ["b"]}


@pytest.mark.parametrize("path", sorted(ENDPOINTS))
def test_the_key_guards_every_path(connect, path):
    client = connect(key="secret")
    for given, statuses in (("no", (401,)), ("secret", (400, 422))):
        answer = client.post(path, json={}, headers={"Authorization": f"Bearer {given}"})
        assert answer.status_code in statuses


def test_an_adapter_deployed_a_moment_ago_is_not_taken_for_the_model(connect, scorer, monkeypatch):
    """What is known of the replicas may be a second old. Without adapters, any name is its own."""
    client, request = connect(), {"model": "kind", "input": "a"}
    assert client.post("/classify", json=request).status_code == 200
    before = asyncio.run(scorer.info())
    scorer.adapters = ["kind"]

    async def known_before():
        return before

    monkeypatch.setattr(scorer, "info", known_before)
    assert client.post("/classify", json=request).status_code == 200
    assert scorer.by == ["", "kind"]


def test_without_dialects_their_paths_are_not_there(connect):
    client = connect(dialects=())
    assert client.post("/classify", json={"input": "a"}).status_code == 404
    assert client.post("/v1/score", json=PAIR).status_code == 400


@pytest.mark.parametrize(
    ("path", "body", "why"),
    [
        ("/classify", {"messages": [IMAGE]}, "message 0: part 1 of content"),
        ("/get_reward", {"prompt": [IMAGE], "response": "yo"}, "message 0: part 1 of content"),
        ("/classify", {"messages": [], "input": None}, "`messages` must be a list of at least one"),
        *(
            (path, body | {field: value}, f"`{field}`")
            for path, body in (("/score", PAIR), ("/rerank", RERANK))
            for field, value in (
                ("instruction", "Be strict."),
                ("truncate_prompt_tokens", 5),
                ("max_tokens_per_doc", 5),
                ("chat_template", "{{ messages }}"),
                ("chat_template_kwargs", 5),
            )
        ),
        ("/score", PAIR | {"chat_template_kwargs": {"thinking": 1}}, "thinking"),
    ],
)
def test_what_cannot_be_scored_as_it_is_meant_is_refused(client, path, body, why):
    answer = client.post(path, json=body)
    assert answer.status_code == 400
    assert why in answer.json()["error"]["message"]


class Counted(list[Any]):
    """A list that counts what is read of it."""

    n_read = 0

    def __iter__(self):
        for each in super().__iter__():
            self.n_read += 1
            yield each


@pytest.mark.parametrize(
    ("path", "key", "item"),
    [
        *(("/get_reward", "query", 5), ("/v1/score/evaluation", "messages", 5)),
        *(("/classify", "input", ""), ("/classify", "input", []), ("/classify", "text", "")),
        *(("/infinity/classify", "input", 5), ("/score", "text_1", 5)),
    ],
)
def test_items_are_read_one_by_one(path, key, item):
    """A body of eight megabytes may hold four million bad ones, each of which costs an error."""
    items = Counted([item] * 1000)
    body = {key: items} | ({"text_2": ["x"] * 1000} if key == "text_1" else {})
    endpoint = taking(ENDPOINTS[path], body)
    assert endpoint is not None
    conversations = iter(endpoint.parse(body).conversations_N)
    assert items.n_read <= 1
    assert isinstance(next(conversations), InvalidInput)
    assert items.n_read <= 2


async def test_no_more_items_are_read_than_are_allowed(scorer, metrics):
    config, items = HttpConfig(max_items=3), Counted(["text"] * 100)
    limits = RequestLimit(config), BodyReader(config)
    service = Service(scorer, config, metrics, KeyRing(), *limits)
    with pytest.raises(TooLong):
        await answer(service, ENDPOINTS["/get_reward"][0], {"query": items}, "id")
    assert items.n_read <= 4


CHAT = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "yo\nyo"}]
TEMPLATED = {
    "chatml": "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\nyo\nyo<|im_end|>\n",
    "llama3": "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\nhi<|eot_id|>"
    "<|start_header_id|>assistant<|end_header_id|>\n\nyo\nyo<|eot_id|>",
    "gemma": "<bos><start_of_turn>user\nhi<end_of_turn>\n<start_of_turn>model\nyo\nyo<end_of_turn>",
}


@pytest.mark.parametrize("template", TEMPLATED)
def test_text_of_the_configured_template_is_scored_as_its_messages_and_no_other(
    connect, scorer, template
):
    client, text = connect(retemplate=template), TEMPLATED[template]
    assert client.post("/get_reward", json={"query": [text]}).status_code == 200
    assert scorer.asked[0][0] == [CHAT]
    for broken in ("plain text", f"{text}tail", f"head{text}"):
        answer = client.post("/get_reward", json={"query": [broken]})
        assert answer.status_code == 400
        assert f"does not use the {template} chat template" in answer.json()["error"]["message"]


def test_text_of_another_template_is_recognised_and_named(client):
    own, other = (
        client.post("/get_reward", json={"query": [TEMPLATED[name]]})
        for name in ("llama3", "chatml")
    )
    assert own.json() == other.json()
    assert "X-Retemplated" not in own.headers
    assert other.headers["X-Retemplated"] == "chatml"


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3),
    max_leaves=6,
)
KEYS = sorted({key for ends in ENDPOINTS.values() for end in ends for key in end.keys})
OPTIONS = [
    *("documents", "items", "text_2", "priority", "use_activation", "truncate_prompt_tokens"),
    *("truncation_side", "encoding_format", "top_n", "task", "chat_template", "labels"),
]


@generated(150)
@hypothesis.given(
    st.sampled_from(sorted(ENDPOINTS)),
    st.dictionaries(st.sampled_from(KEYS + OPTIONS), JSON, max_size=4),
)
def test_no_body_makes_the_service_fail(quiet, client, path, body):
    answer = client.post(path, json=body)
    assert answer.status_code in (200, 400, 413, 422), (path, body, answer.text)


# Triton's tensors, as binary data behind the JSON.

HI = struct.pack("<I", 2) + b"hi"
INFER = "/v2/models/reward_model/infer"


def tensor(size=6, **changed):
    """The input that describes HI."""
    given = {"name": "sentences", "shape": [1, 1], "datatype": "BYTES"}
    return given | {"parameters": {"binary_data_size": size}} | changed


def infer(client, body, data, length=None):
    head = json.dumps(body).encode()
    return client.post(
        INFER, content=head + data, headers={HEADER_LENGTH: length or str(len(head))}
    )


def tokens(shape, lengths):
    """16 bytes of token ids, and the lengths of the sequences behind them."""
    ids = tensor(16, name="tokens", shape=shape, datatype="INT64")
    n = [len(lengths) // 8, 1]
    return [ids, tensor(len(lengths), name="sequence_lengths", shape=n, datatype="INT64")]


def int64(*values):
    return struct.pack(f"<{len(values)}q", *values)


MALFORMED = [
    ({"inputs": [tensor(7)]}, HI, "not the bytes of a tensor"),
    ({"inputs": [tensor(True)]}, HI, "not the bytes of a tensor"),
    ({"inputs": [tensor(5)]}, HI, "1 bytes of the body belong to no input"),
    ({"inputs": [tensor(5)]}, HI[:5], "ends within an element"),
    ({"inputs": [tensor(3)]}, HI[:3], "ends within an element"),
    ({"inputs": [tensor(6, shape=[2, 1])]}, HI, "as many elements as its shape"),
    ({"inputs": [tensor(6, shape=[1, 1, 1])]}, HI, "a shape of one or two"),
    ({"inputs": [tensor(12, shape=[1, 2])]}, HI + HI, "one text a sample"),
    ({"inputs": [tensor(6, datatype="FP32")]}, HI, "datatype BYTES"),
    ({"inputs": [tensor(6, name="words")]}, HI, "an input is named 'words'"),
    ({"inputs": [tensor(), tensor()]}, HI + HI, "twice"),
    ({"inputs": []}, b"", "give the input `sentences`"),
    ({"inputs": tokens([1, 2], int64(3))}, int64(1, 1, 3), "must be from 1 to 2"),
    ({"inputs": tokens([2], int64(1))}, int64(1, 1, 1), "the shape [N, T]"),
    ({"inputs": tokens([1, 2], int64(1, 0))}, int64(1, 1, 1, 0), "one per row"),
    (
        {"inputs": [tensor(), tensor(1, name="add_EOS", datatype="BOOL")]},
        HI + b"\1",
        "`add_EOS` must be false",
    ),
    ({"inputs": [tensor()], "parameters": []}, HI, "`parameters` must be an object"),
    *(
        ({"inputs": [tensor()], "outputs": [output]}, HI, why)
        for output, why in (
            ({"name": "exceeded"}, "rewards only"),
            ({"name": "rewards", "parameters": {"classification": 2}}, "classification"),
            ({"name": "rewards", "parameters": {"binary_data": 1}}, "true, false"),
        )
    ),
]


def test_malformed_tensors_are_refused_with_the_reason(client):
    for body, data, why in MALFORMED:
        answer = infer(client, body, data)
        assert answer.status_code == 400, body
        assert why in answer.json()["error"]
    for length in ("-1", "x", "10000", "9" * 5000):
        answer = infer(client, {"inputs": [tensor()]}, HI, length)
        assert answer.status_code == 400
        assert HEADER_LENGTH in answer.json()["error"]


def test_tritons_probes_need_no_key_and_those_of_readiness_a_replica(connect, scorer):
    client = connect(key="secret")
    paths = {path: probe for probe in PROBES if probe.status == 200 for path in probe.paths}
    assert {client.head(path).status_code for path in paths} == {200}
    scorer.serving = False
    unready = {path for path in paths if client.get(path).status_code == 503}
    assert unready == {path for path, probe in paths.items() if probe.when_ready}
    for rest in ("other", "other/ready", "reward_model/versions/2/infer"):
        answer = client.post(f"/v2/models/{rest}", content=b"{}")
        assert answer.status_code == 404
        assert answer.json() == {"error": "the one model is reward_model, version 1"}


@generated(300)
@hypothesis.given(
    st.lists(
        st.fixed_dictionaries(
            {
                "name": st.sampled_from(["sentences", "tokens", "sequence_lengths", "add_EOS", 5]),
                "datatype": st.sampled_from(["BYTES", "INT64", "BOOL", None]),
                "shape": st.lists(
                    st.integers(-1, 3) | st.sampled_from([2**63, 10**20, None]), max_size=3
                ),
            },
            optional={
                "data": st.lists(st.integers() | st.text(max_size=3) | st.lists(st.integers())),
                "parameters": st.fixed_dictionaries({"binary_data_size": st.integers(-1, 40)}),
            },
        ),
        max_size=3,
    ),
    st.binary(max_size=40),
)
def test_no_tensor_makes_the_service_fail(quiet, client, inputs, data):
    answer = infer(client, {"inputs": inputs}, data)
    assert answer.status_code in (200, 400), (inputs, data, answer.text)


@pytest.mark.parametrize(("n_chars", "in_a_thread"), [(10, False), (200_000, True)])
def test_templates_of_a_large_body_are_not_read_on_the_event_loop(
    client, monkeypatch, n_chars, in_a_thread
):
    loops = []

    def uncut(query, prompt):
        loops.append(asyncio._get_running_loop())
        return query

    monkeypatch.setattr("cluster.serving.http.dialects.trainers.uncut", uncut)
    done = client.post("/get_reward", json={"query": ["a"], "prompts": ["a" * n_chars]})
    assert (done.status_code, loops == [None]) == (200, in_a_thread)
