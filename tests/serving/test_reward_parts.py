"""Objectives and steps arrive beside the reward, whichever way a score takes."""

import dataclasses
import math
import pickle

import httpx
import pytest
from support.http import made_score
from support.http_server import listening

from cluster import Step
from cluster.config import HttpConfig
from cluster.data.jsonl import Row
from cluster.errors import NotFinite
from cluster.rlhf.score_file import score_rows
from cluster.serving.client.http_client import HttpClient
from cluster.serving.http.app import build_http_app
from cluster.serving.protocol import BatchResult
from cluster.types import Component, Encoding

STEPS = (Step(0.75, 12, "12 is a dozen."), Step(0.25, 20, "So it is 35."))
SCORES = [
    dataclasses.replace(made_score(0.25), steps=STEPS),
    dataclasses.replace(made_score(1.5), objectives={"tone": 1.0, "truth": 2.0}),
    made_score(-1.0),
]
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello!"}]


def test_between_processes():
    failed = NotFinite("infinite")
    results = [SCORES[0], failed, *SCORES[1:]]
    sent = pickle.loads(pickle.dumps(BatchResult.from_scores(results)))
    known = Encoding([1, 2, 3], n_bos=1)
    received = sent.scores([known] * 4)
    assert [received[i] for i in (0, 2, 3)] == SCORES
    assert isinstance(received[1], NotFinite)


def test_over_http(scorer):
    scorer.instead = SCORES
    with listening(build_http_app(scorer, HttpConfig())) as (host, port):
        found = HttpClient(f"http://{host}:{port}").score([CHAT] * 3)
    assert found == SCORES


def test_in_a_file():
    chats = [CHAT, CHAT, CHAT]
    rows = [Row(i, {"messages": chat}) for i, chat in enumerate(chats)]
    first, second, third = (row.value for row in score_rows(rows, lambda _: SCORES))
    assert first["reward_steps"][1] == {"reward": 0.25, "position": 20, "text": "So it is 35."}
    assert second["reward_objectives"] == {"tone": 1.0, "truth": 2.0}
    assert third.keys() == {"messages", "reward"}


@pytest.mark.parametrize("encoding", ["float", "base64"])
def test_to_clients_of_vllm_each_step_is_a_row_of_wrong_and_right(scorer, encoding):
    scorer.instead = SCORES[:1]
    body = {"input": "templated", "encoding_format": encoding}
    with listening(build_http_app(scorer, HttpConfig())) as (host, port):
        (entry,) = httpx.post(f"http://{host}:{port}/pooling", json=body).json()["data"]
    rows = [[0.25, 0.75], [0.75, 0.25]]
    assert entry["data"] == (rows if encoding == "float" else "AACAPgAAQD8AAEA/AACAPg==")


@pytest.mark.parametrize(("path", "part"), [("/pooling", "data"), ("/classify", "probs")])
def test_clients_of_vllm_get_the_total_of_several_rewards(scorer, path, part):
    """Of which the model's parts are not made."""
    made_of = {"quality": Component(1.0, "model fake@r1"), "brief": Component(1.0, "rule length")}
    scorer.instead = [dataclasses.replace(each, components=made_of) for each in SCORES]
    with listening(build_http_app(scorer, HttpConfig())) as (host, port):
        answer = httpx.post(f"http://{host}:{port}{path}", json={"input": ["a", "b", "c"]})
    assert [entry[part] for entry in answer.json()["data"]] == [[0.25], [1.5], [-1.0]]


@pytest.mark.parametrize(
    ("asked", "probs"),
    [
        ({}, [1 / (1 + math.e), math.e / (1 + math.e)]),
        ({"use_activation": True}, [1 / (1 + math.e), math.e / (1 + math.e)]),
        ({"use_activation": False}, [1.0, 2.0]),
    ],
)
def test_to_clients_of_vllm_each_objective_is_a_label(scorer, asked, probs):
    scorer.instead = SCORES[1:]
    with listening(build_http_app(scorer, HttpConfig())) as (host, port):
        answer = httpx.post(f"http://{host}:{port}/classify", json={"input": ["a", "b"], **asked})
    several, one = answer.json()["data"]
    assert several["probs"] == pytest.approx(probs)
    assert (several["label"], several["num_classes"]) == ("truth", 2)
    raw = asked.get("use_activation") is not True
    assert one["probs"] == pytest.approx([-1.0 if raw else 1 / (1 + math.e)])
    assert (one["label"], one["num_classes"]) == ("LABEL_0", 1)
