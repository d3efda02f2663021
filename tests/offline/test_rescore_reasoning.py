"""`score` and `rescore` on TRL's log, which lacks the tag that the policy's template opened."""

import json

import pytest

from cluster import EngineConfig, annotate_file, score_file
from cluster.errors import ConfigError, InvalidInput
from cluster.offline.second_opinion import rescore_file

CONFIG = EngineConfig(model="tiny", numerics="reference", answer_only=True)


def write_log(path, responses, store=lambda messages: messages):
    rows = (
        {
            "step": 1,
            "prompt": store([{"role": "user", "content": "7 + 5?"}]),
            "completion": store([{"role": "assistant", "content": response}]),
            "right": 1.0,
            "advantage": 0.0,
        }
        for response in responses
    )
    path.write_text("\n".join(map(json.dumps, rows)))
    return str(path)


def list_rated(path, key):
    return [json.loads(line).get(key) is not None for line in path.read_text().splitlines()]


@pytest.mark.parametrize("store", [list, json.dumps])
@pytest.mark.parametrize(("run", "key"), [(score_file, "reward"), (rescore_file, "other_reward")])
def test_cut_off_reasoning_is_not_rated_as_an_answer(tmp_path, run, key, store):
    log = write_log(tmp_path / "log.jsonl", ["Hm", "Hm.</think>12"] * 2, store)

    run(log, tmp_path / "out.jsonl", CONFIG, opening_tag="<think>")

    assert list_rated(tmp_path / "out.jsonl", key) == [False, True] * 2


@pytest.mark.parametrize("run", [score_file, rescore_file, annotate_file])
def test_a_log_that_may_lack_the_tag_is_refused(tmp_path, run):
    log = write_log(tmp_path / "log.jsonl", ["12", "12", "Hm.</think>12"])

    with pytest.raises(InvalidInput, match=r"line 3: .*--opening-tag`? with '<think>'"):
        run(log, tmp_path / "out.jsonl", CONFIG)

    assert not (tmp_path / "out.jsonl").exists()


@pytest.mark.parametrize(
    ("responses", "tag"),
    [
        (["12", "Hm.</think>12"], "none"),
        (["12", "<think>Hm.</think>12"], None),
        (["Hm.</think>12"] * 2, None),
    ],
)
def test_other_logs_are_rated_as_written(tmp_path, responses, tag):
    log = write_log(tmp_path / "log.jsonl", responses)

    rescore_file(log, tmp_path / "out.jsonl", CONFIG, opening_tag=tag)

    assert list_rated(tmp_path / "out.jsonl", "other_reward") == [True, True]


def test_a_text_that_opens_no_reasoning_is_refused(tmp_path):
    log = write_log(tmp_path / "log.jsonl", ["12"])

    with pytest.raises(ConfigError, match="use one of <think>"):
        score_file(log, tmp_path / "out.jsonl", CONFIG, opening_tag="think")


def test_rescore_says_how_many_responses_ended_in_their_reasoning(tmp_path):
    log = write_log(tmp_path / "log.jsonl", ["Hm.</think>12", "Hm"] * 4)

    lines = rescore_file(log, tmp_path / "out.jsonl", CONFIG, opening_tag="<think>").effects

    [warning] = [line for line in lines if line.startswith("WARNING")]
    assert "4 of 8 samples" in warning
