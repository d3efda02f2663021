"""The commands for files send the columns that a service's settings name, without `--field`."""

import pytest
from support.groups import write_lines
from support.http import FakeScorer
from support.http_server import listening

from cluster import evaluate, score_file
from cluster.config import ClusterConfig, EngineConfig, HttpConfig
from cluster.config.loader import parse_config
from cluster.data.trainer_values import STEP, TRAINER_FIELD
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ConfigError, InvalidInput
from cluster.evaluation.models import service
from cluster.offline.second_opinion import rescore_file
from cluster.rewards.plan import RewardPlan
from cluster.serving.http.app import build_http_app

JUDGE = {"url": "http://127.0.0.1:1/v1", "model": "judge"}
CONFIG = {
    "rewards": {
        "right": {"rule": {"exact": {}}},
        "equal": {"rule": {"math": {"reference": "reward_model.ground_truth"}}},
        "rubric": {"judge": JUDGE | {"criteria": "rubrics"}},
        "wins": {"judge": JUDGE | {"against": "baseline"}},
    },
    "total": {"route": "task", "routes": {"*": ["right", "equal", "rubric", "wins"]}},
}
PLAIN = {"answer": "12", "rubrics": ["Is short."], "baseline": "Twelve.", "task": "sum"}
COLUMNS = PLAIN | {"reward_model": {"ground_truth": 12, "style": "rule"}, "topic": "arithmetic"}
SENT = PLAIN | {"reward_model.ground_truth": 12}
ROW = {"prompt": "7 + 5?", "response": "12", **COLUMNS}


@pytest.fixture
def scorer():
    scorer = FakeScorer(ChatEncoder.load(EngineConfig(model="tiny")))
    scorer.plan = RewardPlan.from_config(parse_config(ClusterConfig, CONFIG))
    return scorer


@pytest.fixture
def url(scorer):
    with listening(build_http_app(scorer, HttpConfig(), inspector=scorer)) as (host, port):
        yield f"http://{host}:{port}"


@pytest.fixture
def save(tmp_path):
    return lambda *rows: str(write_lines(tmp_path / "in.jsonl", rows))


@pytest.mark.parametrize("command", [score_file, rescore_file])
def test_named_columns_are_sent_beside_those_of_field(scorer, url, save, tmp_path, command):
    source = save(ROW | {"reward": 1}, {"prompt": "Hi", "response": "Hello", "reward": 1})

    command(source, tmp_path / "out", url=url)
    assert scorer.rows[-1] == [SENT, {}]

    command(source, tmp_path / "out", url=url, fields=["topic"])
    assert scorer.rows[-1] == [SENT | {"topic": "arithmetic"}, {}]


def test_an_evaluation_sends_them_with_each_response(scorer, url, save):
    pair = {"prompt": "7 + 5?", "chosen": "12", "rejected": "13"}
    source = save(pair | COLUMNS, "{oops", pair | {"answer": "13"})

    evaluate("pairs", source, [service(url)], resamples=10)

    assert scorer.rows[-1] == [SENT, SENT, {"answer": "13"}, {"answer": "13"}]


def test_an_evaluation_refuses_unread_options_only_for_a_model_or_judge(scorer, url, save):
    source = save({"prompt": "Sky?", "chosen": "B", "rejected": "A", "options": ["red", "blue"]})

    with pytest.raises(InvalidInput, match="--columns options="):
        evaluate("pairs", source, [service(url)], resamples=10)

    rules = {"rewards": {"right": CONFIG["rewards"]["right"]}}
    scorer.plan = RewardPlan.from_config(parse_config(ClusterConfig, rules))
    assert evaluate("pairs", source, [service(url)], resamples=10).n_rows == 1


@pytest.mark.parametrize("columns", [None, {"response": "Answer"}])
def test_a_response_is_not_sent_as_its_own_reference(scorer, url, save, tmp_path, columns):
    source = save({"question": "7 + 5?", "Answer": "13", "task": "sum"})

    score_file(source, tmp_path / "out", url=url, columns=columns)

    assert scorer.rows[-1] == [{"task": "sum"}]


def test_recorded_fields_take_precedence_over_columns(scorer, url, save, tmp_path):
    recorded = {"run": "a", "fields": [{"answer": "recorded"}], "reward": 1}

    rescore_file(save(ROW | recorded), tmp_path / "out", url=url)

    assert scorer.rows[-1] == [SENT | {"answer": "recorded"}]


CUT_OFF = {"finish_reason": "length"}


@pytest.mark.parametrize("command", [score_file, rescore_file])
@pytest.mark.parametrize(
    "marks",
    [
        {"finish_reason": ["length", "stop"]},
        {"truncated": [True, False]},
        {"responses": [{"text": "It is", "stop_reason": "max_tokens"}, "12"]},
    ],
)
def test_a_cut_off_response_is_sent_with_its_mark(scorer, url, save, tmp_path, command, marks):
    source = save({"prompt": "7 + 5?", "responses": ["It is", "12"], "rewards": [1, 1]} | marks)

    command(source, tmp_path / "out", url=url)

    assert scorer.rows[-1] == [CUT_OFF, {}]


def test_each_response_gets_its_own_reason(scorer, url, save, tmp_path):
    source = save({"prompt": "Hi", "responses": ["a", "b"], "finish_reason": ["abort", "stop"]})

    score_file(source, tmp_path / "out", url=url, fields=["finish_reason"])

    assert scorer.rows[-1] == [{"finish_reason": "abort"}, {"finish_reason": "stop"}]


def test_a_step_is_sent_with_every_response_and_needs_a_service(scorer, url, save, tmp_path):
    source = save({"prompt": "Hi", "responses": ["a", "b"]})

    score_file(source, tmp_path / "out", url=url, step=0)

    assert scorer.rows[-1] == [{TRAINER_FIELD: {STEP: 0}}] * 2
    with pytest.raises(ConfigError, match="remove --step"):
        score_file(source, tmp_path / "out", step=0)
