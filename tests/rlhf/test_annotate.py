"""`annotate`: rewards for the rows of a file by engines on Ray, which a kill interrupts only."""

import json
import os
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from support.groups import read_lines, write_lines

from cluster.cli import main
from cluster.config import EngineConfig, TransformConfig
from cluster.engine.engine import OfflineScorer
from cluster.errors import ConfigError, InvalidInput, NotFinite, NotReady
from cluster.rlhf.annotate import Annotated, Pool, Shards, _Worker, annotate_file

ROWS = [
    {"prompt": f"Question {i}?", "responses": [f"answer {j} of {i}" for j in range(1 + i % 4)]}
    for i in range(150)
]
BROKEN = {4: "{oops", 80: {"prompt": "Hi"}, 120: {"prompt": "Hi", "responses": ["a", 5]}}
CUT = {"prompt": "Hi", "responses": ["a", "b" * 9000, "c"], "error": "a column of my own"}


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    rows = [BROKEN.get(place, row) for place, row in enumerate(ROWS, 1)]
    return write_lines(tmp_path_factory.mktemp("data") / "in.jsonl", [*rows, CUT])


def run(source, out, model, *options):
    command = ["annotate", str(source), str(out), "--model", str(model), *map(str, options)]
    done = CliRunner().invoke(main, command)
    assert isinstance(done.exception, SystemExit | None), done.exception
    return done


@pytest.fixture
def engines_here(ray_cluster, monkeypatch):
    """In this process: each actor would import torch anew."""
    import ray

    def actor(pool):
        worker = _Worker(pool)
        return Mock(**{"annotate.remote": lambda block: ray.put(worker.annotate(block))})

    monkeypatch.setattr(ray, "remote", lambda _: Mock(**{"options.return_value.remote": actor}))
    monkeypatch.setattr(ray, "kill", killed := Mock())
    return killed


@pytest.fixture(scope="module")
def whole(ray_cluster, source, smallest_checkpoint, tmp_path_factory):
    """A run that nothing interrupts: its output, and what it said."""
    out = tmp_path_factory.mktemp("whole") / "out.jsonl"
    picture = out.with_name("rewards.png")
    done = run(source, out, smallest_checkpoint, "--histogram", picture, "--engines", 2)
    assert done.exit_code == 1, done.output
    assert picture.read_bytes().startswith(b"\x89PNG")
    assert not out.with_name("out.jsonl.parts").exists()
    return out, done.stderr


@pytest.mark.ray
def test_rows_keep_their_order_and_get_the_engines_rewards(whole, smallest_checkpoint):
    out, said = whole
    *found, cut = read_lines(out)
    good = [row for place, row in enumerate(ROWS, 1) if place not in BROKEN]
    assert [{k: v for k, v in row.items() if k != "rewards"} for row in found] == good
    scorer = OfflineScorer.load(EngineConfig(model=str(smallest_checkpoint)))
    for row in found:
        chat = [{"role": "user", "content": row["prompt"]}]
        expected = scorer.score([(chat, text) for text in row["responses"]])
        assert row["rewards"] == [score.reward for score in expected]
    rejected = read_lines(out.with_name("out.jsonl.rejects.jsonl"))
    assert [row["error"]["line"] for row in rejected] == list(BROKEN)
    # One response that cannot be scored leaves its row the others' rewards.
    assert [reward is None for reward in cut["rewards"]] == [False, True, False]
    assert [report["item"] for report in cut["reward_errors"]] == ["responses[1]"]
    assert cut["error"] == CUT["error"]
    assert "line 151: responses[1]: " in said
    assert "1 responses of rows in OUT have no reward" in said
    rewards = [[r for r in row["rewards"] if r is not None] for row in [*found, cut]]
    mean, top = sum(map(sum, rewards)) / sum(map(len, rewards)), sum(map(max, rewards)) / 148
    numbers = said.split("Collect 148 data from 151 inputs. mean score ")[1].split(" top1 score: ")
    assert list(map(float, numbers)) == pytest.approx([mean, top])


@pytest.mark.ray
def test_a_run_that_was_cut_off_goes_on_and_ends_with_the_same_bytes(
    whole, engines_here, source, smallest_checkpoint, tmp_path
):
    out, rejects = tmp_path / "out.jsonl", tmp_path / "rejects.jsonl"
    config = EngineConfig(model=str(smallest_checkpoint))

    def annotate(**options):
        annotate_file(str(source), out, config, rejects=rejects, part_rows=30, **options)

    def die_at_95(row):
        if "of 94" in row.line:
            second = run(source, out, smallest_checkpoint)
            assert second.exit_code == 2
            assert f"is being written by process {os.getpid()} on " in second.stderr
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        annotate(on_row=die_at_95)
    assert not out.exists()
    with pytest.raises(ConfigError, match=r"another transforms .* delete the folder"):
        annotate(transforms=[TransformConfig("centre")])
    resumed = []
    annotate(on_resume=resumed.append)
    assert resumed == [90]
    assert out.read_bytes() == whole[0].read_bytes()
    assert rejects.read_bytes() == whole[0].with_name("out.jsonl.rejects.jsonl").read_bytes()


@pytest.mark.ray
def test_transforms_stand_beside_the_raw_rewards_of_a_folder_of_tables(
    engines_here, tmp_path, smallest_checkpoint
):
    import pyarrow as pa
    import pyarrow.parquet as pq

    (tmp_path / "in").mkdir()
    pq.write_table(pa.Table.from_pylist(ROWS[:5]), tmp_path / "in/a.parquet")
    (tmp_path / "in/b.json").write_text(json.dumps(ROWS[5:8], indent=1))
    options = ("--transform", "centre", "--transform", "{name: clip, parameters: {low: -0.1}}")
    (tmp_path / "out.jsonl").write_text("{}\n")
    done = run(tmp_path / "in", tmp_path / "out.jsonl", smallest_checkpoint, *options)
    assert done.exit_code == 0, done.stderr
    assert "out.jsonl is there already" in done.stderr
    found = read_lines(tmp_path / "out.jsonl")
    assert [row["prompt"] for row in found] == [row["prompt"] for row in ROWS[:8]]
    for row in found:
        mean = sum(row["rewards"]) / len(row["rewards"])
        expected = [max(-0.1, reward - mean) for reward in row["rewards"]]
        assert row["transformed_rewards"] == pytest.approx(expected)
        assert [step["name"] for step in row["transforms"]] == ["centre", "clip"]


@pytest.mark.ray
def test_strict_ends_at_the_first_broken_row_with_no_output_and_no_engine_left(
    engines_here, tmp_path, source, smallest_checkpoint
):
    done = run(source, tmp_path / "out.jsonl", smallest_checkpoint, "--strict")
    assert done.exit_code == 2
    assert "line 4: not JSON" in done.stderr
    assert not (tmp_path / "out.jsonl").exists()
    engines_here.assert_called_once()


@pytest.mark.parametrize(
    ("text", "options", "told"),
    [
        ('{"prompt": "Hi", "responses": ["a"]}', ["--model", "nowhere"], "[model_refused]"),
        ("no JSON at all\n" * 1000, [], "is not JSON lines"),
        ("", ["--transform", "center"], "affine"),
    ],
)
def test_what_cannot_work_is_refused_before_a_ray_starts(
    tmp_path, smallest_checkpoint, text, options, told
):
    source = tmp_path / "in.txt"
    source.write_text(text)
    done = run(source, tmp_path / "out.jsonl", smallest_checkpoint, *options)
    assert done.exit_code == 2
    assert told in done.output
    assert list(tmp_path.iterdir()) == [source]


def test_an_error_of_the_row_rejects_it_and_one_that_may_pass_ends_the_run():
    class Refusing(Pool):
        def scorer(self):
            return lambda chats: [self.made_by["error"] for _ in chats]

    def annotated(error):
        text = json.dumps({"prompt": "Hi", "responses": ["a"]})
        [row] = _Worker(Refusing(EngineConfig(), {"error": error})).annotate([(1, text, "")])
        return row

    row = annotated(NotFinite("NaN"))
    assert row.errors == ["line 1: responses[0]: NaN [not_finite]"]
    assert row.rejected
    assert "rewards" not in json.loads(row.line)
    with pytest.raises(NotReady):
        annotated(NotReady("no replica yet"))


def test_a_part_counts_once_it_is_whole_and_is_never_left_out(tmp_path):
    rows = [Annotated("{}\n", [1.5], [], False, 7), Annotated("[]\n", [], ["why"], True, 7)]
    parts = Shards(tmp_path, {})
    parts.add(rows)
    parts.add(rows[:1])
    assert Shards(tmp_path, {}).n_done == 3
    (tmp_path / f"{2:012}-{3:012}.kept.jsonl").unlink()  # written last: the run was killed before
    assert Shards(tmp_path, {}).n_done == 2
    assert list(Shards(tmp_path, {}).rejected()) == ["[]\n"]
    with pytest.raises(InvalidInput, match="has lost the part from row 2"):
        list(parts.kept())
    (tmp_path / "made_from.json").unlink()
    with pytest.raises(ConfigError, match=r"do not say .* delete the folder"):
        Shards(tmp_path, {})
