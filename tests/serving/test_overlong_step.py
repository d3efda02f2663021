"""A real service substitutes overlong chats in any order, and tells hooks about `answer_only`."""

import asyncio
import random

import httpx
import pytest
from support.effects import QUALITY
from support.serving import TEST_TIMEOUT_S, client_of, deployed, until

from cluster import HttpClient, RewardService, rewards_of
from cluster.errors import TooLong
from cluster.integrations.service import HookService

pytestmark = [pytest.mark.ray, pytest.mark.slow]
ENGINE = {"answer_only": True, "max_tokens": 64}
OVERLONG = "It is 12. " * 50
CUT_OFF = "<think>Hm"


@pytest.fixture(scope="module", params=[-10, None], ids=["if_failed", "failed"])
def url(request, ray_cluster, configure, http_port):
    quality = QUALITY | {"weight": 1, "if_failed": request.param}
    config = configure(rewards={"quality": quality}, engine=ENGINE)
    with deployed(config, "overlong", {}, route_prefix="/overlong"):
        yield f"http://127.0.0.1:{http_port}/overlong"


async def send_singly(service, texts, component="quality"):
    calls = (service.rewards_async([("7 + 5?", text)], -10, component) for text in texts)
    return [reward for [reward] in await asyncio.gather(*calls)]


@pytest.mark.parametrize("order", ["last", "shuffled"])
@pytest.mark.parametrize("route", ["http", "ray"])
def test_a_first_step_of_which_a_quarter_is_overlong(url, monkeypatch, route, order):
    monkeypatch.setenv("REWARD_CLUSTER_JOB", f"{route}-{order}")
    texts = [f"It is {i % 64}." for i in range(5632)] + [CUT_OFF] * 512 + [OVERLONG] * 2048
    if order == "shuffled":
        random.Random(0).shuffle(texts)
    service = HookService(url) if route == "http" else HookService(app="overlong")
    rewards = asyncio.run(send_singly(service, texts))
    assert [reward == -10 for reward in rewards] == [text in (CUT_OFF, OVERLONG) for text in texts]


def has_reported_a_reward(url):
    runs = httpx.get(f"{url}/v1/status", timeout=TEST_TIMEOUT_S).json()["runs"]
    steps = [step for run in runs if run["job"] == "two-processes" for step in run["steps"]]
    return any(step["n_samples"] > step["n_failed"] for step in steps)


def score_in_two_processes(app, url, component):
    """Send a step's start through the Ingress, and its end through it and a new client actor."""
    with HttpClient(url) as client:
        client.score([("7 + 5?", "It is 12.")])
        until(lambda: has_reported_a_reward(url))
        end = [("7 + 5?", OVERLONG)] * 256
        assert rewards_of(client.score(end), -10, component) == [-10] * 256
    with client_of(app) as actor:
        results = RewardService(client=actor).score(end)
        assert rewards_of(results, -10, component) == [-10] * 256
    for hook in (HookService(url), HookService(app=app)):
        assert asyncio.run(send_singly(hook, [OVERLONG] * 256, component)) == [-10] * 256


@pytest.mark.parametrize("component", [None, "quality"])
def test_a_new_process_may_see_only_the_overlong_end_of_a_step(url, monkeypatch, component):
    monkeypatch.setenv("REWARD_CLUSTER_JOB", "two-processes")
    score_in_two_processes("overlong", url, component)


def test_the_same_holds_for_a_model_alone(ray_cluster, configure, http_port, monkeypatch):
    monkeypatch.setenv("REWARD_CLUSTER_JOB", "two-processes")
    url = f"http://127.0.0.1:{http_port}/alone"
    with deployed(configure(engine=ENGINE), "alone", {}, route_prefix="/alone"):
        hook = HookService(url)
        hook.score([("Hi", "A probe is no sample.")], rewards=[])
        with pytest.raises(TooLong, match="no substitute is used"):
            hook.rewards([("7 + 5?", OVERLONG)] * 32, -10)
        score_in_two_processes("alone", url, None)


def test_a_limit_under_which_nothing_fits_raises(url, monkeypatch):
    monkeypatch.setenv("REWARD_CLUSTER_JOB", "nothing")
    with pytest.raises(TooLong, match="no substitute is used"):
        asyncio.run(send_singly(HookService(url), [OVERLONG] * 256))
