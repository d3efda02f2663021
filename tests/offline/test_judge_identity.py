"""A run records the model behind a hosted judge, whichever fields the judge's prompt reads."""

import asyncio
from dataclasses import replace

import pytest
from support.heads import PLAIN, save_family
from support.hosted import HostedJudge
from support.http import made_score
from support.scoring import load_engine

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.offline.identity import ScorerIdentity
from cluster.offline.scorers import identify_components
from cluster.rewards.plan import RewardPlan


@pytest.fixture(scope="module")
def engine(tmp_path_factory, random_checkpoint):
    folder = save_family(tmp_path_factory.mktemp("judge") / "lm", random_checkpoint, PLAIN)
    return load_engine(folder, head="judge")


def identify(engine, text, **settings):
    settings |= {"prompt": "{{ response }} " + text, "labels": {"A": 1, "B": 0}}
    judge = HostedJudge(engine, **settings)

    def score(chats, rewards, fields):
        verdicts = asyncio.run(judge.score(chats, **fields[0]))
        return [replace(made_score(0.0), components={"own": each}) for each in verdicts]

    rewards = {"rewards": {"own": {"judge": {"app": "self", **settings}}}}
    plan = RewardPlan.from_config(parse_config(ClusterConfig, rewards))
    return identify_components(ScorerIdentity(), score, plan).components


@pytest.mark.parametrize(
    ("text", "settings"),
    [
        ("{{ answer.strip() }}", {}),
        ("{{ info.task.answer }} {{ info['hint'].lower() }} {{ info.tests[2].name }}", {}),
        ("{% for test in info.tests %}{{ loop.index }} {{ test.name }}{% endfor %}", {}),
        ("{{ parsed.answer }} {% for i in range(2) %}{{ chat_turns[0].content }}{% endfor %}", {}),
        ("{{ criterion }} {{ info.topic }}", {"criteria": "info.rubric"}),
    ],
)
def test_the_judge_is_identified(engine, text, settings, caplog):
    assert identify(engine, text, **settings)["own"].revision == engine.info.revision
    assert "no verdict" not in caplog.text


def test_a_judge_that_cannot_be_identified_causes_a_warning(engine, caplog):
    assert identify(engine, "{{ level + 1 }}") == {}
    assert "The judge 'own' gave no verdict on a test chat" in caplog.text
