"""A service over HTTP for the trainers' hooks: real sockets, rewards that a test can predict."""

import socket
from dataclasses import replace

import pytest
from support.http import FakeScorer
from support.http_server import listening

from cluster.client import local_search
from cluster.config import EngineConfig, HttpConfig
from cluster.data.reward_log import get_reward_log
from cluster.data.trainer_values import split_trainer_values
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ScoringFailed
from cluster.integrations import service, verl_metrics, verl_settings
from cluster.serving.http.app import build_http_app
from cluster.serving.replica.backends import fake_reward
from cluster.types import Component, Score

HANGS = Component(None, "rule exact", "scoring_failed", "no answer within 10 s")


class Several(FakeScorer):
    """A scorer that adds two components for rows with fields: `quality` and `correct`."""

    async def score(self, chats, options):
        results = await super().score(chats, options)
        fields = [split_trainer_values(row)[0] for row in options.fields]  # as a rule sees them
        rewards = options.rewards
        for i, (chat, row, score) in enumerate(zip(chats, fields, results, strict=False)):
            if row and isinstance(score, Score):
                text = chat.body[-1] if chat.has_text else chat.body[-1]["content"]
                right = float([*row.values()] == [text])
                correct = HANGS if text == "hangs" else Component(right, "rule exact")
                both = {"quality": Component(score.reward, "model"), "correct": correct}
                asked = {name: both[name] for name in rewards or both}
                failed = ScoringFailed("reward 'correct' failed").made_of(asked)
                results[i] = failed if HANGS in asked.values() else replace(score, components=asked)
        return results


@pytest.fixture(scope="session")
def encoder():
    return ChatEncoder.load(EngineConfig(model="tiny"))


@pytest.fixture
def reward(encoder):
    return lambda chat: fake_reward(encoder.encode(chat).input_ids, "r1")


@pytest.fixture
def scorer(encoder):
    return Several(encoder)


@pytest.fixture
def url(scorer, monkeypatch):
    """Yield the URL of a service that hooks discover through the environment.

    Nothing listens at their default address.
    """
    app = build_http_app(scorer, HttpConfig(), inspector=scorer)
    with listening(app) as (host, port), socket.socket() as silent:
        silent.bind((host, 0))
        default_url = "http://{}:{}".format(*silent.getsockname())
        monkeypatch.setattr(local_search, "DEFAULT_URL", default_url)
        monkeypatch.setenv("REWARD_CLUSTER_URL", f"http://{host}:{port}")
        service.hook_service.cache_clear()
        get_reward_log.cache_clear()
        verl_metrics._warn_about_dropped.cache_clear()
        verl_settings.warn_if_counted_twice.cache_clear()
        yield f"http://{host}:{port}"
    service.hook_service.cache_clear()
