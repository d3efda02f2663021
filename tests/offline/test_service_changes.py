"""A run never mixes rewards from before and after a redeployment of its service."""

from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
from support.groups import write_lines
from support.http import INFO, FakeScorer
from support.http_server import listening

from cluster import evaluate, score_file
from cluster.config import ClusterConfig, EngineConfig, HttpConfig
from cluster.config_loader import parse_config
from cluster.engine.encoder import ChatEncoder
from cluster.errors import ConfigError, NotReady
from cluster.evaluation.models import service
from cluster.rewards.plan import RewardPlan
from cluster.serving.http.app import build_http_app

PAIRS = [{"prompt": f"Say {i}.", "chosen": str(i), "rejected": "No."} for i in range(600)]
LENGTH = {"rewards": {"quality": {"model": True}, "brief": {"rule": {"length": {"max": 9}}}}}
CHANGES = {
    "tokenization": {"served": replace(INFO, encoder="another template")},
    "head": {"served": replace(INFO, head_settings="label=toxic")},
    "reward": {"plan": RewardPlan.from_config(parse_config(ClusterConfig, LENGTH))},
    "revision": {"revision": "r2"},
}


class Redeployable(FakeScorer):
    served, revision, n_outages = INFO, INFO.revision, 0

    async def score(self, conversations, **options):
        scores = await super().score(conversations, **options)
        return [replace(score, revision=self.revision) for score in scores]

    async def info(self):
        if self.n_outages:
            self.n_outages -= 1
            raise NotReady("no replica")
        return self.served


@pytest.fixture
def scorer():
    return Redeployable(ChatEncoder.load(EngineConfig()))


@pytest.fixture
def url(scorer):
    with listening(build_http_app(scorer, HttpConfig(), inspector=scorer)) as (host, port):
        yield f"http://{host}:{port}"


@pytest.fixture
def source(tmp_path):
    return str(write_lines(tmp_path / "pairs.jsonl", PAIRS))


@pytest.mark.parametrize("change", CHANGES)
def test_a_redeployment_aborts_an_evaluation(scorer, url, source, change):
    def redeploy(*_):
        vars(scorer).update(CHANGES[change])

    with pytest.raises(ConfigError, match=change):
        evaluate("pairs", source, [service(url)], on_window=redeploy)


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


@pytest.mark.parametrize("change", CHANGES)
def test_a_redeployment_aborts_scoring_and_writes_no_file(scorer, url, source, tmp_path, change):
    def redeploy(_):
        vars(scorer).update(CHANGES[change])

    with pytest.raises(ConfigError, match=change):
        score_file(source, tmp_path / "out.jsonl", url=url, on_row=redeploy)
    assert not (tmp_path / "out.jsonl").exists()


def test_a_brief_outage_between_calls_does_not_abort_scoring(scorer, url, source, tmp_path):
    outages = iter([1])

    def restart(_):
        scorer.n_outages += next(outages, 0)

    report = score_file(source, tmp_path / "out.jsonl", url=url, on_row=restart)
    assert (report.n_rows, report.n_bad, scorer.n_outages) == (len(PAIRS), 0, 0)
