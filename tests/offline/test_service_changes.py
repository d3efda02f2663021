"""A run never mixes rewards from before and after a redeployment of its service."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import repeat
from types import MappingProxyType
from unittest.mock import Mock

import pytest
from fastapi import Response
from support.groups import write_lines
from support.http import INFO, FakeScorer
from support.http_server import listening

from cluster import HttpClient, annotate_file, evaluate, score_file
from cluster.client.locate import Service
from cluster.config import ClusterConfig, EngineConfig, HttpConfig
from cluster.config.loader import parse_config
from cluster.data.results import JUDGE_AS_REWARD_MESSAGE
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ConfigError, InvalidInput, NotReady, Unauthorized
from cluster.evaluation.models import application, service
from cluster.rewards.plan import NO_MODEL_MESSAGE, RewardPlan
from cluster.serving.batching.model_free import NO_MODEL_INFO
from cluster.serving.http.app import build_http_app
from cluster.types import Component

PAIRS = [{"prompt": f"Say {i}.", "chosen": str(i), "rejected": "No."} for i in range(600)]
LENGTH = {"rewards": {"quality": {"model": True}, "brief": {"rule": {"length": {"max": 9}}}}}
CHANGES = {
    "tokenization": {"served": replace(INFO, encoder="another template")},
    "head": {"served": replace(INFO, head_settings="label=toxic")},
    "reward": {"plan": RewardPlan.from_config(parse_config(ClusterConfig, LENGTH))},
    "revision": {"revision": "r2"},
}
OTHER = Component(1.0, "app safety: m@r1", settings="invariant label=safe")
ROLLING_UPDATES = {  # Only the scores show them, because an old replica describes the model.
    "tokenization": {"encoder": "another template"},
    "head": {"head_settings": "label=toxic"},
    "safe.*r2": {"components": {"safe": replace(OTHER, source="app safety: m@r2")}},
    "safe.*toxic": {"components": {"safe": replace(OTHER, settings="invariant label=toxic")}},
}


class Redeployable(FakeScorer):
    served = INFO
    revision = INFO.revision
    n_outages = 0
    origin = MappingProxyType({})
    plan_statuses = iter(())
    """Error statuses with which a proxy responds to the next requests for the plan."""

    async def score(self, conversations, options):
        scores = await super().score(conversations, options)
        return [replace(score, revision=self.revision, **self.origin) for score in scores]

    async def info(self):
        if self.n_outages:
            self.n_outages -= 1
            raise NotReady("no replica")
        return self.served


@pytest.fixture
def scorer():
    return Redeployable(ChatEncoder.load(EngineConfig(model="tiny")))


@pytest.fixture
def url(scorer):
    app = build_http_app(scorer, HttpConfig(), inspector=scorer)

    async def proxy(scope, receive, send):
        status = scope.get("path") == "/v1/reward_plan" and next(scorer.plan_statuses, None)
        await (Response(status_code=status) if status else app)(scope, receive, send)

    with listening(proxy) as (host, port):
        yield f"http://{host}:{port}"


@pytest.fixture
def source(tmp_path):
    return str(write_lines(tmp_path / "pairs.jsonl", PAIRS))


@pytest.mark.thorough
@pytest.mark.parametrize("change", CHANGES)
def test_a_redeployment_aborts_an_evaluation(scorer, url, source, change):
    def redeploy(*_):
        vars(scorer).update(CHANGES[change])

    with pytest.raises(ConfigError, match=change):
        evaluate("pairs", source, [service(url)], on_window=redeploy)


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_an_evaluation_resumes_only_with_the_original_settings(
    scorer, url, source, tmp_path, change
):
    run = partial(evaluate, "pairs", source, [service(url)], out=tmp_path / "out", resamples=10)
    with pytest.raises(KeyboardInterrupt):
        run(on_window=Mock(side_effect=[None, KeyboardInterrupt]))
    vars(scorer).update(CHANGES[change])
    with pytest.raises(ConfigError, match=f"holds a run with another .*{change}"):
        run()
    for name in CHANGES[change]:
        delattr(scorer, name)
    assert len(run().models[0].judged) == len(PAIRS)


@pytest.mark.thorough
@pytest.mark.parametrize("change", CHANGES)
def test_a_redeployment_aborts_scoring_and_writes_no_file(scorer, url, source, tmp_path, change):
    def redeploy(_):
        vars(scorer).update(CHANGES[change])

    with pytest.raises(ConfigError, match=change):
        score_file(source, tmp_path / "out.jsonl", url=url, on_row=redeploy)
    assert not (tmp_path / "out.jsonl").exists()


@pytest.mark.slow
@pytest.mark.parametrize("change", ROLLING_UPDATES)
def test_a_rolling_update_aborts_a_run_and_prevents_resuming(scorer, url, source, tmp_path, change):
    rewards = {"rewards": {"quality": {"model": True}, "safe": {"app": "safety"}}}
    scorer.plan = RewardPlan.from_config(parse_config(ClusterConfig, rewards))
    scorer.origin = original = {"encoder": "first", "components": {"safe": OTHER}}

    def update(*_):
        scorer.origin = original | ROLLING_UPDATES[change]

    with pytest.raises(ConfigError, match=change):
        score_file(source, tmp_path / "out.jsonl", url=url, on_row=update)

    scorer.origin = original
    run = partial(evaluate, "pairs", source, [service(url)], out=tmp_path / "out", resamples=10)
    with pytest.raises(ConfigError, match=change):
        run(on_window=update)
    with pytest.raises(ConfigError, match=f"holds a run with another .*{change}"):
        run()

    scorer.origin = original
    assert len(run().models[0].judged) == len(PAIRS)


def test_a_brief_outage_between_calls_does_not_abort_scoring(scorer, url, source, tmp_path):
    outages = iter([1])

    def restart(_):
        scorer.n_outages += next(outages, 0)

    report = score_file(source, tmp_path / "out.jsonl", url=url, on_row=restart)
    assert report.n_rows == len(PAIRS)
    assert report.n_bad == 0
    assert scorer.n_outages == 0


@pytest.mark.parametrize(("status", "error"), [(404, NotReady), (403, Unauthorized)])
def test_a_run_does_not_start_if_a_gateway_hides_the_plan(
    scorer, url, source, tmp_path, status, error
):
    scorer.plan_statuses = repeat(status)
    with pytest.raises(error, match="/v1/reward_plan"):
        score_file(source, tmp_path / "out.jsonl", url=url)
    assert not (tmp_path / "out.jsonl").exists()


def test_a_route_that_is_briefly_missing_is_not_a_change_of_the_plan(scorer, url, source, tmp_path):
    scorer.plan = CHANGES["reward"]["plan"]
    scorer.plan_statuses = iter([None, 404])
    assert score_file(source, tmp_path / "out.jsonl", url=url).n_rows == len(PAIRS)


@pytest.mark.parametrize("change", ["tokenization", "head", "reward"])
def test_an_annotation_worker_that_starts_after_a_redeployment_aborts(
    scorer, url, source, tmp_path, monkeypatch, change
):
    def start_worker(source, pool, skip):
        vars(scorer).update(CHANGES[change])
        pool.scorer()([("Hi", "Hello")])

    monkeypatch.setattr("cluster.runtime.ray_session.join_service", Mock())
    monkeypatch.setattr("cluster.client.ray_client.RewardService", lambda *_, **__: HttpClient(url))
    monkeypatch.setattr("cluster.offline.annotate._ray_session", lambda *_: nullcontext((1, 0)))
    monkeypatch.setattr("cluster.offline.annotate.annotate", start_worker)
    with pytest.raises(ConfigError, match=change):
        annotate_file(source, tmp_path / "out.jsonl", app="reward")


def test_an_evaluation_does_not_store_a_judges_credentials(url, source, tmp_path, monkeypatch):
    judge = {"url": "http://127.0.0.1:1/v1?key=hunter2", "options": {"api_key": "hunter2"}}
    config = parse_config(ClusterConfig, {"rewards": {"style": {"judge": judge}}})
    client = HttpClient(url)
    client.reward_plan = lambda _: RewardPlan.from_config(config)  # Ray clients see the whole plan.
    on_ray = Mock(return_value=Service("reward", url=None, key=None))
    monkeypatch.setattr("cluster.client.command_search.find_for_command", on_ray)
    monkeypatch.setattr("cluster.runtime.ray_session.join_service", Mock())
    monkeypatch.setattr("cluster.client.ray_client.RewardService", lambda *_, **__: client)
    evaluate("pairs", source, [application("reward")], out=tmp_path / "out", resamples=10)
    [manifest] = (path.read_text() for path in (tmp_path / "out").glob("*/made_from.json"))
    assert "127.0.0.1:1/v1" in manifest
    assert "hunter2" not in manifest


def test_a_service_without_a_model_may_have_another_scoring_version(scorer, url, source):
    async def score(conversations, options):
        if options.rewards is not None:
            raise InvalidInput(NO_MODEL_MESSAGE)
        scores = await FakeScorer.score(scorer, conversations, options)
        return [replace(one, model="", scoring_version=2) for one in scores]

    scorer.score = score
    scorer.served = replace(NO_MODEL_INFO, scoring_version=2)
    [result] = evaluate("pairs", source, [service(url)], resamples=10).models
    assert result.scoring_version == 2
    assert len(result.judged) == len(PAIRS)


def test_a_service_whose_model_is_a_judge_scores_only_with_a_composite_reward(
    scorer, url, source, tmp_path
):
    score = scorer.score

    async def without_a_reward_of_its_own(conversations, options):
        if scorer.plan and options.rewards is None:
            return await score(conversations, options)
        return [ConfigError(JUDGE_AS_REWARD_MESSAGE, kind="judge_as_reward")] * len(conversations)

    scorer.score = without_a_reward_of_its_own
    with pytest.raises(ConfigError, match="no reward of its own"):
        score_file(str(source), tmp_path / "out.jsonl", url=url)

    scorer.plan = CHANGES["reward"]["plan"]
    report = score_file(str(source), tmp_path / "out.jsonl", url=url)
    assert report.n_rows == len(PAIRS)
    assert report.n_bad == 0
    assert report.made_by["model"] == INFO.model
