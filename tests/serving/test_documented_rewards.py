"""The composite rewards of the README and the guides, with an overlong answer and an outage."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml
from support.judge_server import judge_server, said
from support.serving import deployed, until

from cluster import HttpClient, rewards_of
from cluster.serving.status.status import snapshot

pytestmark = [pytest.mark.ray, pytest.mark.core]
ROOT = Path(__file__).parents[2]
PAGES = ("README.md", "ops/docs/rewards.md", "ops/docs/functions.md", "ops/docs/clusters.md")
TOO_LONG = (400, {"error": {"message": "This model's maximum context length is 4096 tokens"}}, {})


def list_examples(name):
    text = "".join((ROOT / page).read_text() for page in PAGES)
    return [*map(yaml.safe_load, re.findall(rf"(?m)^ *{name}: (\{{.*)", text))]


def rate(request):
    text = str(request)
    return TOO_LONG if len(text) > 10_000 else said(f"Score: {10 if '{13}' in text else 1}")


@pytest.fixture(scope="module")
def judge():
    with judge_server() as server:
        server.replies = [rate]
        yield server


@pytest.fixture(scope="module")
def score(ray_cluster, configure, http_port, judge):
    rewards = {name: list_examples(name)[0] for name in ("quality", "style", "correct", "format")}
    rewards["style"]["judge"]["url"] = judge.url
    with (
        deployed(
            configure(rewards=rewards, engine={"answer_only": True}),
            "examples",
            {},
            route_prefix="/examples",
        ),
        HttpClient(f"http://127.0.0.1:{http_port}/examples") as client,
    ):

        def score_one(text):
            results = client.score([("7 + 5?", text)], fields=[{"answer": "12"}])
            return rewards_of(results)[0]

        yield score_one


def test_an_overlong_correct_answer_beats_every_wrong_one(score):
    quality, *others = list_examples("quality")
    assert others == [quality] * 3
    thought = "<think>Hm.</think>" + "Let me check. " * 3000
    assert score(rf"{thought} \boxed{{12}}") == pytest.approx(1 - 0.2 + 0.02)
    assert score(r"<think>Hm.</think> \boxed{13}") <= 0.2 + 0.2


def test_any_number_of_responses_may_end_in_their_reasoning(score, http_port):
    with HttpClient(f"http://127.0.0.1:{http_port}/examples") as client:
        results = client.score([("7 + 5?", "<think>Hm")] * 200, rewards=["quality"])
    assert rewards_of(results) == [-0.2] * 200


def test_status_names_the_judge_while_it_is_down(score, judge, monkeypatch):
    with ThreadPoolExecutor() as pool, monkeypatch.context() as patch:
        patch.setattr(judge, "replies", [(503, "loading", {})])
        reward = pool.submit(score, r"<think>Hm.</think> \boxed{12}")
        until(
            lambda: "gave no completion (status 503)" in str(snapshot("examples").reward_warnings)
        )
    assert reward.result() > 0.8
    assert not snapshot("examples").reward_warnings
