"""Commands read verifiers' saved rollouts, and recordings that have token ids."""

import json

import pytest
from click.testing import CliRunner
from support.public_templates import answer, tools, user
from support.runs import Watched, score

from cluster.cli import main

ROLLOUT = {"prompt": [user("What is 7 + 5?")], "completion": [answer("12")], "reward": 1.0}


def run(command, source, out):
    words = ["--out"] * (command == "score") + [str(out)]
    words += ["--model", "tiny", "--device", "cpu"] * command.endswith("score")
    done = CliRunner().invoke(main, [command, str(source), *words], catch_exceptions=False)
    return done, [json.loads(line) for line in out.read_text().splitlines()]


@pytest.mark.thorough
@pytest.mark.parametrize(("command", "key"), [("score", "reward"), ("rescore", "other_reward")])
def test_only_tools_that_nobody_asked_for_are_omitted(tmp_path, command, key):
    given = [ROLLOUT, ROLLOUT | {"tool_defs": tools()}, ROLLOUT | {"tools": tools()}]
    (tmp_path / "results.jsonl").write_text("".join(json.dumps(row) + "\n" for row in given))
    _, (plain, saved, asked) = run(command, tmp_path / "results.jsonl", tmp_path / "out.jsonl")
    assert saved[key] == plain[key] != 1.0
    assert "leaves out `tools`" in json.dumps(asked)


@pytest.mark.parametrize("command", ["score", "rescore", "pairs", "select"])
async def test_recorded_token_ids_are_skipped_with_one_notice(monkeypatch, tmp_path, command):
    job = Watched(monkeypatch, tmp_path / "samples")
    for step, chats in enumerate([[[20, 21], [20, 22]]] * 2 + [[("Q", "A"), ("Q", "B")]]):
        await job.call(chats, [score(0.0), score(1.0)], step=step)
    await job.settle()
    done, rows = run(command, job.folder, tmp_path / "out.jsonl")
    assert done.exit_code == 0
    assert done.output.count("token ids") == done.output.count("skipped 4 rows") == 1
    assert len(rows) == (5 if command.endswith("score") else 1)
