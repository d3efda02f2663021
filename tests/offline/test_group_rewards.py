"""Files and evaluations send whole groups to a service that compares responses."""

import json
from dataclasses import replace

import pytest
from support.http import FakeScorer, made_score
from support.http_server import listening

from cluster import score_file
from cluster.config import ClusterConfig, EngineConfig, HttpConfig
from cluster.config.loader import parse_config
from cluster.data.files.jsonl import BrokenRow, Row
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ConfigError, InvalidInput
from cluster.evaluation import evaluate, report
from cluster.evaluation.models import service
from cluster.offline.adjacent_groups import count_group_rows
from cluster.offline.score_rows import score_rows
from cluster.rewards.plan import RewardPlan
from cluster.serving.http.app import build_http_app
from cluster.types import Component

RANKING = {"rewards": {"ranking": {"judge": {"app": "j", "compare": "all_pairs"}}}}


class PairJudge(FakeScorer):
    """Gives the response that is shown first 0.7, plus or minus 0.25 if only one says "good"."""

    revision = "r1"
    plan = RewardPlan.from_config(parse_config(ClusterConfig, RANKING))

    async def score(self, chats, options):
        if not options.groups:
            return await super().score(chats, options)
        self.groups.append(list(options.groups))
        good = ["good" in str(chat) for chat in chats]
        results = []
        for i in range(len(chats)):
            lead = 0.25 * (good[i] - good[i ^ 1])
            other = (i ^ 1) % 2
            parts = {f"first vs {other}": 0.7 + lead, f"second vs {other}": 0.3 + lead}
            component = Component(0.5 + lead, f"judge j: m@{self.revision}", parts=parts)
            results.append(replace(made_score(0.5 + lead), components={"ranking": component}))
        return results


@pytest.fixture
def judge():
    judge = PairJudge(ChatEncoder.load(EngineConfig(model="tiny")))
    with listening(build_http_app(judge, HttpConfig(), inspector=judge)) as (host, port):
        judge.url = f"http://{host}:{port}"
        yield judge


def write(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def test_each_row_of_a_file_is_a_group_even_if_prompts_repeat(judge, tmp_path):
    source = write(tmp_path / "in.jsonl", [{"prompt": "Hi", "responses": ["good", "bad"]}] * 2)
    score_file(source, tmp_path / "out.jsonl", url=judge.url)
    assert judge.groups[-1] == ["line 1", "line 1", "line 2", "line 2"]


def test_an_evaluation_reports_position_bias_also_when_it_resumes(judge, tmp_path):
    rows = [{"prompt": "Hi", "chosen": text, "rejected": "bad"} for text in ("good",) * 3 + ("ok",)]
    arguments = "pairs", write(tmp_path / "in.jsonl", rows), [service(judge.url)]
    for _ in range(2):
        evaluation = evaluate(*arguments, out=tmp_path / "out", resamples=10)
        [entry] = report.as_json(evaluation)["models"]
        expected = {"n_pairs": 4, "first_share": pytest.approx(0.7), "consistency": 0.75}
        assert entry["score"] == 0.75
        assert entry["position_bias"] == {"ranking": expected}
    assert evaluation.models[0].was_finished
    assert list(report.build_tables(evaluation))[-1].title == "position bias"


def test_an_evaluation_does_not_resume_with_other_weights_of_a_pairwise_judge(judge, tmp_path):
    rows = [{"prompt": "Hi", "chosen": "good", "rejected": "bad"}]
    arguments = "pairs", write(tmp_path / "in.jsonl", rows), [service(judge.url)]
    evaluate(*arguments, out=tmp_path / "out", resamples=10)
    judge.revision = "r2"
    with pytest.raises(ConfigError, match=r"another component_models.ranking.revision"):
        evaluate(*arguments, out=tmp_path / "out", resamples=10)


def make_rows(ids):
    return [
        BrokenRow(i, "{", "cut off")
        if id_ == "?"
        else Row(i, {"prompt": "a", "response": "b", "id": id_})
        for i, id_ in enumerate(ids, 1)
    ]


def test_neighbouring_rows_stay_in_one_call_and_a_damaged_row_fails_its_group():
    def score(chats, groups):
        calls.append(groups)
        return [made_score(1.0)] * len(chats)

    calls = []
    scored = list(score_rows(make_rows("aaab?bcc"), score, 2, groups="id", sends_groups=True))
    assert calls == [["line 1"] * 3, ["line 7"] * 2]
    assert [row.error is not None for row in scored] == [False] * 3 + [True] * 3 + [False] * 2
    assert "the group is incomplete" in scored[3].error.message


@pytest.mark.parametrize(
    ("ids", "whole"),
    [("aa?bbcc", "cc"), ("?aabb", "bb"), ("aabb?", "aa"), ("aabb???ccdd", "aadd"), ("??", "")],
)
def test_a_damaged_row_at_the_edge_of_a_group_fails_it(ids, whole):
    def score(chats, groups):
        return [made_score(1.0)] * len(chats)

    scored = score_rows(make_rows(ids), score, 2, groups="id", sends_groups=True)
    assert "".join(id_ for id_, row in zip(ids, scored, strict=True) if not row.error) == whole


def test_a_group_whose_rows_are_apart_is_rejected():
    assert count_group_rows(make_rows("aa?b?bc???d"), "id") == [6, 2, 1, 2]
    with pytest.raises(InvalidInput, match="line 5: the group 'b' began at line 3"):
        count_group_rows(make_rows("a?bcb"), "id")
    with pytest.raises(
        InvalidInput, match=r"line 3: the group 'a' began at line 1.* sort the rows"
    ):
        count_group_rows(make_rows("aba"), "id")
