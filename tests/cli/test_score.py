"""`reward-cluster score`: every row is written with its rewards or its error."""

import gzip
import json
from unittest.mock import ANY

import pytest
from click.testing import CliRunner
from support.checkpoints import save_adapter
from support.groups import read_lines

from cluster import EngineConfig, OfflineScorer
from cluster.cli import main
from cluster.encoding.encoder import ChatEncoder
from cluster.types import SCORING_VERSION

LONG = "word " * 100
NO_TEXT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": 5}]
ROW = {"prompt": "Hi", "response": "Yes"}


def score(model, rows, options=""):
    """Run `score` with `rows` on standard input. Return its result and the rows that it printed."""
    text = "\n".join(row if isinstance(row, str) else json.dumps(row) for row in rows)
    done = CliRunner().invoke(main, f"score - --model {model} {options}", input=text)
    return done, [json.loads(line) for line in done.stdout.splitlines()]


def error(line, item, code="too_long"):
    return {"line": line, "item": item, "code": code, "message": ANY}


def test_new_rewards_and_errors_replace_those_of_an_earlier_run(random_checkpoint):
    scorer = OfflineScorer.load(EngineConfig(model=str(random_checkpoint), max_tokens=40))
    first, too_long, last = scorer.score([("Hi", "Yes"), ("Hi", LONG), ("Hi", "No")])
    yes = first.reward
    no = last.reward
    old = error(9, None) | {"message": "old"}
    assert too_long.item == 1
    assert yes != no
    half = {"rewards": [None, no], "reward_errors": [error(1, "responses[0]")]}
    cases = [  # the input fields, stale fields from an earlier run, the added fields
        ({"responses": [LONG, "No"]}, {"rewards": [1, 2]}, half),
        ({"responses": [LONG]}, {"rewards": [1]}, {"error": error(2, "responses[0]")}),
        ({"response": LONG, "error": {"code": 5}}, {}, {"reward_error": error(3, "response")}),
        ({"messages": NO_TEXT}, {}, {"error": error(4, "messages", "invalid_input")}),
        ({"response": "Yes", "note": None}, {"reward": 9, "error": old}, {"reward": yes}),
        ({"response": "Yes", "error": "mine"}, {"reward_error": old}, {"reward": yes}),
        ({"messages": "\n\nHuman: Hi\n\nAssistant: No"}, {}, {"reward": no}),
        ({"responses": ["Yes", "No", "Yes"]}, {}, {"rewards": [yes, no, yes]}),
        ({"chosen": "Yes", "rejected": "No"}, {}, {"chosen_reward": yes, "rejected_reward": no}),
        (
            {"chosen": "No", "rejected": ["Yes", "No"]},
            {},
            {"chosen_reward": no, "rejected_reward": [yes, no]},
        ),
    ]
    rows = [{"prompt": "Hi"} | stays | stale for stays, stale, _ in cases]
    done, written = score(random_checkpoint, rows, "--max-tokens 40")
    assert written == [{"prompt": "Hi"} | stays | added for stays, _, added in cases]
    assert written[1]["error"]["message"] == too_long.message
    assert f"line 1: responses[0]: {too_long.message} [too_long]" in done.stderr
    assert f"Loading {random_checkpoint}" in done.stderr
    assert done.exit_code == 1
    assert "10 rows (4 bad)" in done.stderr


def test_an_invalid_line_keeps_its_error_and_a_truncated_chat_is_flagged(random_checkpoint):
    rows = [{"id": 1}, "", "{oops", ROW | {"prompt": LONG}]
    _, written = score(random_checkpoint, rows, "--max-tokens 40 --truncate left")
    assert written == [
        {"id": 1, "error": error(1, None, "invalid_input")},
        {"text": "{oops", "error": error(3, None, "invalid_input")},
        rows[3] | {"reward": ANY, "reward_truncated": True},
    ]


@pytest.mark.slow
def test_every_row_of_public_preference_datasets_is_scored(
    shared_data, smallest_checkpoint, tmp_path
):
    hh = shared_data / "hh-rlhf/harmless-base-test.jsonl.gz"
    out = tmp_path / "out.jsonl"
    dialogues = [json.loads(line) for line in gzip.decompress(hh.read_bytes()).splitlines()]
    files = sorted(shared_data.glob("llmbar/*.json"))
    llmbar = [row for file in files for row in json.loads(file.read_bytes())]
    for source, rows in ((hh, dialogues), (shared_data / "llmbar", llmbar)):
        done = CliRunner().invoke(main, f"score {source} --model {smallest_checkpoint} --out {out}")
        assert done.exit_code == 0, done.stderr
        assert done.stdout == "", done.stderr
        rewards = {"chosen_reward": ANY, "rejected_reward": ANY}
        assert read_lines(out) == [row | rewards for row in rows]


def test_an_adapter_scores_by_its_name(tmp_path, random_checkpoint):
    pytest.importorskip("peft")
    folder = save_adapter(tmp_path / "adapter", random_checkpoint, task_type="SEQ_CLS")
    adapters = f"--adapters 'kind: {folder}'"
    out = tmp_path / "out.jsonl"
    done, _ = score(random_checkpoint, [ROW], f"{adapters} --adapter kind --out {out}")
    assert done.exit_code == 0
    assert f"{random_checkpoint}:kind @ local-" in done.stderr
    assert (
        read_lines(out) == score(folder, [ROW])[1] != score(random_checkpoint, [ROW], adapters)[1]
    )


@pytest.mark.ray
@pytest.mark.parametrize("flag", ["--url", "--app"])
def test_a_running_service_scores_the_file(flag, plain_app, plain_config, http_port, tmp_path):
    from support.serving import expected

    service = f"http://127.0.0.1:{http_port}" if flag == "--url" else plain_app
    rows = f"{json.dumps(ROW)}\n{{oops"
    out = tmp_path / "out.jsonl"
    done = CliRunner().invoke(main, f"score - {flag} {service} --out {out}", input=rows)
    assert done.exit_code == 1, done.output
    [reward] = expected(ChatEncoder.load(plain_config.engine), [("Hi", "Yes")])
    assert read_lines(out) == [ROW | {"reward": reward}, {"text": "{oops", "error": ANY}]
    record = json.loads((tmp_path / ".out.jsonl.provenance.json").read_text())
    assert record["revision"] == "r1"
    assert record["scoring_version"] == SCORING_VERSION


def test_rewards_of_different_scoring_versions_are_not_ranked_together(random_checkpoint, tmp_path):
    def run(command):
        return CliRunner().invoke(main, f"{command} '{tmp_path}/*' -")

    row = {"prompt": "Hi", "responses": ["Yes", "No"]}
    for name in "ab":
        score(random_checkpoint, [row], f"--out {tmp_path}/{name}.jsonl")
    assert run("select --top-fraction 0.5").exit_code == 0
    (tmp_path / "b.jsonl").write_text(json.dumps(row | {"rewards": [9, 8]}))  # by an old release
    for command in ("select --top-fraction 0.5", "select --threshold 0"):
        assert "b.jsonl has scoring version 1" in run(command).stderr
    assert [len(run(command).stdout.splitlines()) for command in ("select", "pairs")] == [2, 2]


def test_a_reference_is_not_scored_in_a_row_that_omits_its_generation(smallest_checkpoint):
    question = {"prompt": "7 + 5?", "answer": "12"}
    _, (omitted, complete) = score(smallest_checkpoint, [question, {**question, "response": "13"}])
    assert "`answer` is the reference in other rows" in omitted["error"]["message"]
    assert "reward" not in omitted
    assert "reward" in complete


def test_a_csv_output_can_be_scored_again_and_turned_into_pairs(random_checkpoint, tmp_path):
    rows = [{"id": 1, "prompt": "Hi", "response": text} for text in ("Yes", "No", LONG)]
    table = tmp_path / "scored.csv"
    pairs = tmp_path / "pairs.jsonl"
    score(random_checkpoint, rows, f"--max-tokens 40 --out {table}")
    assert table.read_text().startswith('"id","prompt","response","reward","error"\n')
    again = CliRunner().invoke(main, f"score {table} --model {random_checkpoint}")
    first, second, long = map(json.loads, again.stdout.splitlines())
    assert "reward" in long
    assert "error" not in long
    CliRunner().invoke(main, f"pairs {table} {pairs} --groups id")
    [pair] = read_lines(pairs)
    assert pair["margin"] == pytest.approx(abs(first["reward"] - second["reward"]))
