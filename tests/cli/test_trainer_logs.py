"""`score` and `rescore` read the logs that trainers wrote; see trainer_logs/record.py."""

import json
from pathlib import Path

import pandas as pd
import pytest
from click.testing import CliRunner
from support.public_templates import answer

from cluster.cli import main
from cluster.config import EngineConfig
from cluster.data.files.reader import read_rows
from cluster.engine.offline import OfflineScorer
from cluster.errors import InvalidInput
from cluster.offline.score_rows import score_rows
from cluster.offline.second_opinion import rescore_file

pytestmark = pytest.mark.usefixtures("load_once")

LOGS = Path(__file__).parent / "trainer_logs"
TRAINERS = ["verl", "trl", "trl-text", "ms-swift"]
CONFIG = EngineConfig(model="tiny")


@pytest.fixture(scope="module")
def tiny():
    return OfflineScorer.load(CONFIG)


def read_seen(name):
    return json.loads((LOGS / f"{name}.seen.json").read_text())


def read_values(path):
    return [row.value for row in read_rows(path)]


def score_seen(tiny, seen):
    chats = [[*each["prompt"], answer(each["response"])] for each in seen]
    return [each.reward for each in tiny.score(chats)]


@pytest.mark.parametrize("name", TRAINERS)
def test_score_gives_the_reward_of_the_runs_chats(tiny, tmp_path, name):
    out = tmp_path / "out.jsonl"
    seen = read_seen(name)
    done = CliRunner().invoke(main, ["score", str(LOGS / name), "--out", out, "--model", "tiny"])
    assert done.exit_code == 0
    rows = read_values(out)
    assert [row["reward"] for row in rows] == score_seen(tiny, seen)
    assert [row["step"] for row in rows] == [each["step"] for each in seen]


@pytest.mark.parametrize("name", TRAINERS)
@pytest.mark.parametrize("is_exported", [False, True])
def test_rescore_compares_with_the_runs_reward_at_each_step(tiny, tmp_path, name, is_exported):
    source = LOGS / name
    out = tmp_path / "out.jsonl"
    seen = read_seen(name)
    if is_exported:
        table = pd.DataFrame(read_values(source)).rename(columns=str.title)
        source = tmp_path / "log.csv"
        table.to_csv(source)
    opinion = rescore_file(str(source), out, CONFIG)
    rows = read_values(out)
    assert [row["reward"] for row in rows] == [sum(each["rewards"]) for each in seen]
    assert [row["other_reward"] for row in rows] == score_seen(tiny, seen)
    assert [line.split()[:2] for line in opinion.table.lines()[1:3]] == [["1", "2"], ["2", "2"]]


@pytest.mark.parametrize("name", ["verl", "trl-weighted", "ms-swift"])
def test_by_selects_one_function(name, tmp_path):
    opinion = rescore_file(str(LOGS / name), tmp_path / "out.jsonl", CONFIG, by="Capitals")
    first = [each["rewards"][0] for each in read_seen(name) if each["step"] == 1]
    assert opinion.table.lines()[1].split()[2] == f"{sum(first) / len(first):.3f}"


@pytest.mark.parametrize(
    ("flags", "message"),
    [([], "not the sum of `capitals`, `context`"), (["--by", "length"], "step, capitals, context")],
)
def test_a_reward_that_the_log_lacks_is_not_guessed(tmp_path, flags, message):
    out = tmp_path / "out.jsonl"
    words = ["rescore", str(LOGS / "trl-weighted"), str(out), "--model", "tiny", *flags]
    done = CliRunner().invoke(main, words)
    assert done.exit_code == 2
    assert message in done.output
    assert out.exists() is False


def test_a_damaged_cell_is_not_left_out_of_the_sum(tmp_path):
    rows = read_values(LOGS / "trl-text")
    rows[0]["capitals"] = "#DIV/0!"
    pd.DataFrame(rows).to_csv(tmp_path / "log.csv")
    with pytest.raises(InvalidInput, match="`capitals` has both numbers and text"):
        rescore_file(str(tmp_path / "log.csv"), tmp_path / "out.jsonl", CONFIG)


def write_extras(path, extras):
    """Write two groups as TRL does, with the columns of `log_extra` after the function's."""
    rows = [
        {"step": 1, "prompt": f"Q{i // 2}", "completion": f"A{i}", "accuracy": float(i % 2)}
        | {name: cells[i] for name, cells in extras.items()}
        | {"advantage": i % 2 - 0.5}
        for i in range(4)
    ]
    table = pd.DataFrame(rows)
    (table.to_csv if path.suffix == ".csv" else table.to_parquet)(path, index=False)
    return str(path)


@pytest.mark.parametrize(
    ("name", "extras"),
    [
        ("log.parquet", {"gold": [42, 42, 7, 7]}),
        ("log.parquet", {"solution": [42.0] * 4}),
        ("log.csv", {"gold_parsed": ["42"] * 4, "answer_parsed": ["[unparseable]", "42"] * 2}),
    ],
)
def test_extra_columns_are_not_rewards(tmp_path, name, extras):
    out = tmp_path / "out.jsonl"
    rescore_file(write_extras(tmp_path / name, extras), out, CONFIG)
    assert [row["reward"] for row in read_values(out)] == [0, 1, 0, 1]


def test_a_reward_that_was_taken_for_other_data_is_found_by_the_advantages(tmp_path):
    rows = [
        {"step": 1, "prompt": "Q", "completion": f"A{i}", "style": 0.1 * i, "solution": 1.0 - i}
        | {"advantage": 0.5 - i}
        for i in range(2)
    ]
    log = tmp_path / "log.parquet"
    pd.DataFrame(rows).to_parquet(log)
    with pytest.raises(InvalidInput, match="was not the sum of `style`"):
        rescore_file(str(log), tmp_path / "out.jsonl", CONFIG)


@pytest.mark.parametrize("name", ["log.parquet", "log.csv"])
def test_a_column_that_depends_only_on_the_prompt_needs_by(tmp_path, name):
    source = write_extras(tmp_path / name, {"gold": [42.0, 42.0, 7.0, 7.0]})
    out = tmp_path / "out.jsonl"
    with pytest.raises(InvalidInput, match=r"`gold` is constant in every group.*--by"):
        rescore_file(source, out, CONFIG)
    assert not out.exists()
    assert rescore_file(source, out, CONFIG, by="accuracy").n_rows == 4


def test_a_damaged_step_of_ms_swift_costs_only_its_line(tmp_path):
    first, second, *_ = (LOGS / "ms-swift/completions.jsonl").read_text().splitlines()
    damaged = json.loads(first)
    damaged["completion"].pop()
    (tmp_path / "log.jsonl").write_text(f"{json.dumps(damaged)}\n{second}\n")
    broken, *rows = read_rows(tmp_path / "log.jsonl")
    assert "8 rollouts, but 7 values in `completion`" in broken.reason
    assert [(row.number, row.value["step"]) for row in rows] == [(2, 2)] * 8


def test_the_rollouts_of_one_line_are_not_ranked_as_a_group(tiny):
    sent = []

    def score(chats, groups):
        sent.extend(groups)
        return tiny.score(chats)

    rows = list(score_rows(read_rows(LOGS / "ms-swift"), score, sends_groups=True))
    assert len(set(sent)) == len(rows)
