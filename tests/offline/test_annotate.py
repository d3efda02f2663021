"""`annotate`: scores a file with engines on Ray, and resumes after a kill."""

import json
import os
import time
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import ray
from click.testing import CliRunner
from support.groups import read_lines, write_lines
from support.legacy import make_legacy
from support.trained import add_sign_of_trl, save_eos_adapter

from cluster import EngineConfig, OfflineScorer, annotate_file
from cluster.cli import main
from cluster.config import TransformConfig
from cluster.errors import InvalidInput, NotFinite, NotReady
from cluster.offline import annotation_pool

ROWS = [
    {"prompt": f"Question {i}?", "responses": [f"answer {j} of {i}" for j in range(1 + i % 4)]}
    for i in range(150)
]
BROKEN = {4: "{oops", 80: {"prompt": "Hi"}, 120: {"prompt": "Hi", "responses": ["a", 5]}}
CUT = {"prompt": "Hi", "responses": ["a", "b" * 9000, "c"], "error": "a column of my own"}
MIXED = [*(BROKEN.get(line, row) for line, row in enumerate(ROWS, 1)), CUT]
SOURCE = Path("in.jsonl")
OUT = Path("out")
REJECTS = Path("out.rejects.jsonl")


@pytest.fixture
def annotate(tmp_path, monkeypatch, smallest_checkpoint):
    """Return a function that runs the command, checks its exit `status` and returns stderr."""
    monkeypatch.chdir(tmp_path)
    write_lines(SOURCE, MIXED)

    def annotate(*options, status, source=SOURCE, out=OUT):
        command = ["annotate", source, out, "--model", smallest_checkpoint, *options]
        done = CliRunner().invoke(main, list(map(str, command)), catch_exceptions=False)
        assert done.exit_code == status, done.output
        return done.stderr

    return annotate


@pytest.fixture
def local_workers(ray_cluster, monkeypatch):
    """Run the workers in this process, because each Ray actor would import torch again."""

    def actor(pool):
        [worker_class] = ray.remote.call_args.args
        worker = worker_class(pool)
        handle = Mock()
        handle.ready.remote = lambda: ray.put(None)
        handle.annotate.remote = lambda block: ray.put(worker.annotate(block))
        return handle

    monkeypatch.setattr(ray, "remote", Mock(**{"return_value.options.return_value.remote": actor}))
    monkeypatch.setattr(ray, "kill", Mock())


@pytest.mark.ray
def test_rows_keep_their_order_and_match_the_engine(ray_cluster, annotate, smallest_checkpoint):
    stderr = annotate("--histogram", "rewards.png", "--engines", 2, status=1)
    *found, cut = read_lines(OUT)
    good = [row for line, row in enumerate(ROWS, 1) if line not in BROKEN]
    scorer = OfflineScorer.load(EngineConfig(model=str(smallest_checkpoint)))
    for row, given in zip(found, good, strict=True):
        chat = [{"role": "user", "content": given["prompt"]}]
        scores = scorer.score([(chat, text) for text in given["responses"]])
        assert row == given | {"rewards": [score.reward for score in scores]}
    assert [row["error"]["line"] for row in read_lines(REJECTS)] == list(BROKEN)
    # One response that cannot be scored does not affect the other rewards of its row.
    assert cut["rewards"].pop(1) is None
    assert cut["error"] == CUT["error"]
    assert [report["item"] for report in cut["reward_errors"]] == ["responses[1]"]
    assert "line 151: responses[1]: " in stderr
    assert "1 response could not be scored and got a null reward" in stderr
    rewards = [row["rewards"] for row in [*found, cut]]
    mean = sum(map(sum, rewards)) / sum(map(len, rewards))
    top = sum(map(max, rewards)) / 148
    numbers = stderr.split("Collect 148 data from 151 inputs. mean score ")[1].split(
        " top1 score: "
    )
    assert list(map(float, numbers)) == pytest.approx([mean, top])
    assert Path("rewards.png").read_bytes().startswith(b"\x89PNG")
    assert not Path("out.parts").exists()


@pytest.mark.ray
@pytest.mark.core
def test_a_run_resumes_from_its_complete_shards_with_identical_output(
    local_workers, annotate, smallest_checkpoint
):
    def delete_the_third_shard(row):
        if "of 94" in row.line:
            assert f"is being written by process {os.getpid()} on " in annotate(status=2)
            max(Path("out.parts").glob("*.kept.jsonl")).unlink()

    config = EngineConfig(model=str(smallest_checkpoint))
    resumed = []

    with pytest.raises(InvalidInput, match="shard that starts at row 60 is missing"):
        annotate_file(str(SOURCE), OUT, config, part_rows=30, on_row=delete_the_third_shard)
    assert not OUT.exists()

    assert "another transforms" in annotate("--transform", "centre", status=2)
    assert "another groups" in annotate("--groups", "prompt", status=2)

    manifest = Path("out.parts/made_from.json").rename("aside")
    assert "but no manifest; delete the folder" in annotate(status=2)
    manifest.rename("out.parts/made_from.json")

    annotate_file(str(SOURCE), OUT, config, part_rows=30, rejects=REJECTS, on_resume=resumed.append)
    annotate(out="whole", status=1)

    assert resumed == [60]
    assert OUT.read_bytes() == Path("whole").read_bytes()
    assert REJECTS.read_bytes() == Path("whole.rejects.jsonl").read_bytes()


@pytest.mark.ray
@pytest.mark.parametrize("adapter", ["", "a"])
def test_rows_of_an_adapter_that_was_read_at_another_token_are_rescored(
    local_workers, annotate, smallest_checkpoint, tmp_path, adapter
):
    def interrupt(row):
        if "of 40" in row.line:
            raise KeyboardInterrupt

    folder = save_eos_adapter(tmp_path / "adapter", smallest_checkpoint)
    shared = EngineConfig(model=str(smallest_checkpoint), adapters={"a": str(folder)})
    config = shared if adapter else EngineConfig(model=str(folder))
    config = replace(config, pad_token="config")  # as earlier releases read it
    write_lines(SOURCE, ROWS[:50])
    with pytest.raises(KeyboardInterrupt):
        annotate_file(str(SOURCE), OUT, config, adapter=adapter, part_rows=30, on_row=interrupt)

    make_legacy("out.parts")
    add_sign_of_trl(folder)
    report = annotate_file(str(SOURCE), OUT, config, adapter=adapter)
    annotate_file(str(SOURCE), Path("whole"), config, adapter=adapter)

    assert report.n_changed == 30
    assert OUT.read_bytes() == Path("whole").read_bytes()


@pytest.mark.ray
def test_shards_of_an_earlier_scoring_version_are_rescored(
    local_workers, annotate, smallest_checkpoint
):
    def run_until(text):
        def interrupt(row):
            if text in row.line:
                raise KeyboardInterrupt

        config = EngineConfig(model=str(smallest_checkpoint))
        with pytest.raises(KeyboardInterrupt):
            annotate_file(str(SOURCE), OUT, config, part_rows=30, on_row=interrupt)

    def score_wrongly(self, chats, score=OfflineScorer.score, **options):
        both = zip(chats, score(self, chats, **options), strict=True)
        return [replace(s, reward=-5.5) if c[1].endswith((" 7", " 70")) else s for c, s in both]

    with patch.object(OfflineScorer, "score", score_wrongly):
        run_until("of 94")
    make_legacy("out.parts")
    run_until("of 40")  # rescoring is interrupted too
    output = annotate(status=1)
    assert "resuming after the 30 rows" in output
    assert "Rescored 90 stored rows; 2 of them changed" in output
    annotate(out="whole", status=1)
    assert OUT.read_bytes() == Path("whole").read_bytes()
    assert REJECTS.read_bytes() == Path("whole.rejects.jsonl").read_bytes()
    assert not Path("out.parts").exists()


@pytest.mark.ray
def test_a_folder_of_tables_gets_raw_and_transformed_rewards(local_workers, annotate):
    from pyarrow import Table, parquet

    Path("tables").mkdir()
    parquet.write_table(Table.from_pylist(ROWS[:5]), "tables/a.parquet")
    Path("tables/b.json").write_text(json.dumps(ROWS[5:8], indent=1))
    OUT.write_text("{}\n")
    options = ("--transform", "centre", "--transform", "{name: clip, parameters: {low: -0.1}}")
    annotate(*options, source="tables", status=0)
    assert [row["prompt"] for row in read_lines(OUT)] == [row["prompt"] for row in ROWS[:8]]
    for row in read_lines(OUT):
        mean = sum(row["rewards"]) / len(row["rewards"])
        expected = [max(-0.1, reward - mean) for reward in row["rewards"]]
        assert row["transformed_rewards"] == pytest.approx(expected)
        assert [step["name"] for step in row["transforms"]] == ["centre", "clip"]


@pytest.mark.ray
def test_groups_span_rows_and_shards(local_workers, annotate, smallest_checkpoint):
    rows = [
        {"prompt": "Hi", "response": f"answer {i}", "info": {"task": i % 3}, "rewards": [9]}
        for i in range(9)
    ]
    write_lines(SOURCE, [*rows[:4], {"prompt": "Hi", "response": "no id"}, *rows[4:]])
    options = ("--transform", "centre", "--part-rows", 2)
    stderr = annotate(*options, "--groups", "info.task", status=1)
    assert "Collect 3 data from 10 inputs" in stderr
    assert "WARNING" not in stderr
    assert "no group id in `info.task`" in read_lines(REJECTS)[0]["error"]["message"]
    found = read_lines(OUT)
    for i, row in enumerate(found):
        mean = sum(one["reward"] for one in found[i % 3 :: 3]) / 3
        assert row["transformed_reward"] == pytest.approx(row["reward"] - mean)
    assert "no group id in `task`" in annotate(*options, "--groups", "task", status=2)

    assert annotate(*options, status=0).count("gave 0 to 10 rows") == 1
    config = EngineConfig(model=str(smallest_checkpoint))
    steps = [TransformConfig("centre")]
    with pytest.warns(UserWarning, match="--groups"):
        annotate_file(str(SOURCE), OUT, config, transforms=steps)


@pytest.mark.ray
def test_strict_stops_at_the_first_invalid_row_and_cleans_up(local_workers, annotate):
    assert "line 4: not JSON" in annotate("--strict", status=2)
    assert OUT.exists() is False
    assert ray.kill.call_count == 1


@pytest.mark.ray
@pytest.mark.parametrize("n_deaths", [3, 4])
@pytest.mark.core
def test_a_block_outlasts_three_dead_workers_and_finished_rows_are_kept(
    ray_cluster, tmp_path, monkeypatch, n_deaths
):
    class Worker:
        def __init__(self, pool):
            if len(os.listdir(tmp_path / "deaths")) == 1:
                self.die()

        def ready(self):
            pass

        def annotate(self, block):
            if block[0][0] > 1 and len(os.listdir(tmp_path / "deaths")) < n_deaths:
                # Ray sends results in the background, so dying sooner could cost the first block.
                while not (tmp_path / "received").exists():
                    time.sleep(0.05)
                self.die()
            return [number for number, *_ in block]

        def die(self):
            (tmp_path / "deaths" / str(os.getpid())).touch()
            os._exit(1)

    (tmp_path / "deaths").mkdir()
    monkeypatch.setattr(annotation_pool, "_Worker", Worker)
    source = str(write_lines(tmp_path / "in.jsonl", ROWS))
    lines = []
    gives_up = pytest.raises(NotReady, match=r"4 workers in a row died .* lines 65 to 128.*--eng")
    with gives_up if n_deaths > 3 else nullcontext():
        for line in annotation_pool.annotate(source, annotation_pool.PoolConfig(EngineConfig())):
            lines.append(line)
            (tmp_path / "received").touch()
    assert lines == list(range(1, 65 if n_deaths > 3 else 151))


@pytest.mark.ray
def test_a_retryable_error_aborts_the_run_and_another_rejects_the_row(local_workers, annotate):
    write_lines(SOURCE, ROWS[:1])
    with patch.object(OfflineScorer, "score", side_effect=[[NotReady("no")], [NotFinite("NaN")]]):
        assert "[not_ready]" in annotate(status=2)
        assert "line 1: responses[0]: NaN [not_finite]" in annotate(status=2)
    assert ["rewards" in row for row in read_lines(REJECTS)] == [False]


@pytest.mark.parametrize(
    ("rows", "options", "message"),
    [
        (ROWS, ["--model", "nowhere"], "[model_refused]"),
        (["no JSON at all"] * 1000, [], "is not JSON lines"),
        (ROWS, ["--transform", "center"], "affine"),
    ],
)
def test_invalid_arguments_are_rejected_before_ray_starts(annotate, rows, options, message):
    assert message in annotate(*options, source=write_lines(Path("in.txt"), rows), status=2)
    assert sorted(os.listdir()) == ["in.jsonl", "in.txt"]
