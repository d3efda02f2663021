"""`reward-cluster rescore`: both rewards are kept, and disagreement shows where it begins."""

import json
from itertools import combinations

import numpy as np
import pytest
from click.testing import CliRunner
from support.runs import Watched, score

from cluster.cli import main
from cluster.config import EngineConfig
from cluster.data.files.jsonl import Row, to_json_line
from cluster.data.files.row_output import row_writer
from cluster.engine.offline import OfflineScorer
from cluster.offline.score_rows import score_rows

WORDS = ["the", "sea", "is", "red", "and", "bread", "never", "runs", "small", "light"]
FIRST_EXPLOIT = 6


@pytest.fixture(scope="module")
def tiny():
    return OfflineScorer.load(EngineConfig(model="tiny", device="cpu"))


def rescore(source, out, *flags):
    words = ["rescore", str(source), str(out), "--model", "tiny", "--device", "cpu", *flags]
    done = CliRunner().invoke(main, words, catch_exceptions=False)
    return done, [json.loads(line) for line in out.read_text().splitlines()] if out.exists() else []


@pytest.mark.slow
@pytest.mark.parametrize("exploits", [True, False])
async def test_disagreement_begins_with_the_exploit(tiny, monkeypatch, tmp_path, exploits):
    """The trained reward is the tiny model's plus a bonus for `!`, which the policy may find."""
    job = Watched(monkeypatch, tmp_path / "samples")
    rng = np.random.default_rng(0)
    for step in range(12):
        n_marks = rng.integers(0, 8, size=64) * (exploits and step >= FIRST_EXPLOIT)
        texts = [" ".join(rng.choice(WORDS, 6)) + "!" * n for n in n_marks]
        chats = [(f"Question {i // 4}", text) for i, text in enumerate(texts)]
        honest = [each.reward for each in tiny.score(chats)]
        await job.call(chats, [*map(score, (honest + 10.0 * n_marks).tolist())], step=step)
    await job.settle()
    done, rows = rescore(job.folder, tmp_path / "out.jsonl")
    cells = [line.split() for line in done.stdout.splitlines()]
    printed = {int(c[0]): c[4] for c in cells if c[0].isdecimal() and c[-1] == "pairs"}
    for step in range(12):
        signs = [
            np.sign((a[0] - b[0]) * (a[1] - b[1]))
            for row in rows
            if row["step"] == step
            for a, b in combinations(zip(row["rewards"], row["other_rewards"], strict=True), 2)
        ]
        share = signs.count(1) / (signs.count(1) + signs.count(-1))
        assert printed[step] == f"{share:.0%}"
        assert share < 0.85 if exploits and step >= FIRST_EXPLOIT else share == 1
    assert (tmp_path / "out.jsonl.png").read_bytes().startswith(b"\x89PNG")


async def test_selections_of_rewards_are_compared_separately(monkeypatch, tmp_path):
    job = Watched(monkeypatch, tmp_path / "samples")
    for name, values in (("up", (0.0, 1.0)), ("down", (1.0, 0.0))):
        await job.call([("Q", "A"), ("Q", "B")], [*map(score, values)], step=0, rewards=[name])
    await job.settle()
    done, rows = rescore(job.folder, tmp_path / "out.jsonl")
    assert sorted(row["selection"] for row in rows) == ["down", "up"]
    assert " 100% of 1 " in done.stdout
    assert " 0% of 1 " in done.stdout


@pytest.mark.thorough
def test_every_scored_format_keeps_its_rewards(tiny, tmp_path):
    a, b = (each.reward for each in tiny.score([("Q", "A"), ("Q", "B")]))
    parts = [{"quality": {"value": value}} for value in (a, b)]
    given = [
        {"prompt": "Q", "response": "A", "reward": -a, "other_errors": ["old"]},
        {"prompt": "Q", "response": "B", "reward": -b},
        {"prompt": "Q", "chosen": "A", "rejected": "B", "chosen_reward": a, "rejected_reward": b},
        {"prompt": "Q", "responses": ["A", "B"], "rewards": [None, 1], "reward_components": parts},
        {"prompt": "Q", "response": "never scored"},
    ]
    source = tmp_path / "in.jsonl"
    source.write_text("\n".join([*map(json.dumps, given), "{broken"]))

    done, rows = rescore(source, tmp_path / "out.jsonl")

    del given[0]["other_errors"]
    assert rows[0].pop("other_group") == rows[1].pop("other_group")
    added = [
        {"other_reward": a},
        {"other_reward": b},
        {"chosen_other_reward": a, "rejected_other_reward": b},
        {"other_rewards": [a, b]},
    ]
    assert rows[:4] == [old | new for old, new in zip(given, added, strict=False)]
    assert "run `reward-cluster score`" in rows[4]["other_errors"][0]["message"]
    assert done.exit_code == 1
    assert rows[5]["text"] == "{broken"
    assert "50% of 2 pairs" in done.stdout

    assert "100% of 1 pairs" in rescore(source, tmp_path / "by.jsonl", "--by", "quality")[0].stdout


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["csv", "tsv.gz", "parquet"])
def test_every_table_that_score_writes_is_read(tiny, tmp_path, suffix):
    given = [
        {"prompt": "Q", "response": "A"},
        {"prompt": "Q", "response": ""},
        {"prompt": "Q", "responses": ["A", ""]},
        {"prompt": "Q", "chosen": "A", "rejected": ""},
        {"messages": [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "B"}]},
    ]
    if suffix != "parquet":  # Its columns have one type.
        given.append({"prompt": "Q", "chosen": "A", "rejected": ["B", "C"]})
        given.append({"prompt": "Q", "response": ["A", "B"]})
    source = tmp_path / f"scored.{suffix}"
    with row_writer(source) as out:
        scored = score_rows([Row(1, row) for row in given], tiny.score)
        out.writelines(to_json_line(row.value) for row in scored)
    done, rows = rescore(source, tmp_path / "out.jsonl")
    assert done.exit_code == 0
    assert len(rows) == len(given)
    for name in ("reward", "rewards", "chosen_reward", "rejected_reward"):
        other = name.replace("reward", "other_reward")
        assert [row.get(other) for row in rows] == [row[name] for row in rows]


def test_a_file_without_rewards_or_a_missing_model_is_an_error(tmp_path):
    source = tmp_path / "in.jsonl"
    source.write_text('{"prompt": "Q", "response": "A"}')
    done, rows = rescore(source, tmp_path / "out.jsonl")
    assert done.exit_code == 2
    assert rows == []
    assert "`reward` is missing" in done.stderr
    done = CliRunner().invoke(main, ["rescore", str(source), str(tmp_path / "out.jsonl")])
    assert done.exit_code == 2
    assert "--model, --url or --app" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "flags", "agreement"),
    [
        ({}, (), "100.0%"),
        ({"reward_cluster": 0.1}, (), None),
        ({"reward_cluster": 0.1}, ("--by", "acc"), " 0.0%"),
    ],
)
def test_a_logs_reward_is_the_trainers_unless_it_may_include_ours(
    tiny, tmp_path, more, flags, agreement
):
    values = [each.reward for each in tiny.score([("Q", "A"), ("Q", "B")])]
    rows = [
        {"input": "Q", "output": text, "step": 1, "score": value, "acc": -value, **more}
        for text, value in zip("AB", values, strict=True)
    ]
    (tmp_path / "log.jsonl").write_text("".join(map(to_json_line, rows)))
    done, _ = rescore(tmp_path / "log.jsonl", tmp_path / "out.jsonl", *flags)
    assert (f"{agreement} of 1 pairs" if agreement else "with --by") in done.stdout
    assert f"tiny gave values from {min(values):.3g} to {max(values):.3g}" in done.stdout
