"""The output and exit status of `reward-cluster status`, given two snapshots."""

import json
from collections import Counter
from dataclasses import replace
from unittest.mock import Mock

import pytest
import ray
from click.testing import CliRunner
from support.model_info import model_info

from cluster.cli import main
from cluster.serving.autoscaling.summary import AutoscalingSummary, JobSummary
from cluster.serving.batching.load_tracker import QueueState
from cluster.serving.runs.moments import Moments, report
from cluster.serving.status import status
from cluster.serving.telemetry.metrics import Shape, Totals
from cluster.types import PromptCacheStats

MODEL = model_info(model="some/model", revision="abc123")
SLOWER = replace(MODEL, execution_plan="eager", fallbacks=("no compiler",))
REPLICAS = status.Deployment("Replica", "HEALTHY", {"RUNNING": 2, "STARTING": 1})
UNRESPONSIVE = status.Deployment("Batcher", "HEALTHY", {"RUNNING": 1}, silent=1)


def snapshot(at, batches):
    errors, rewards = Counter(too_long=batches), Shape(2, 2.0, 1.0, {0.01: 1.0, 0.99: 3.0})
    work = {"items": 2 * batches, "tokens": 200 * batches, "saved_tokens": 50 * batches}
    totals = Totals(batches, forward_s=batches / 2, errors=errors, rewards=rewards, **work)
    cache = PromptCacheStats(
        hits=7, misses=3, hit_tokens=9, prompts=3, bytes=2**20, max_bytes=2**23
    )
    queue = QueueState(12, 3456, 789, 1000.0)
    return status.Snapshot("reward", "RUNNING", "", at, (REPLICAS,), (MODEL,), queue, totals, cache)


BEFORE, NOW = snapshot(10.0, 4), snapshot(12.0, 10)
JOBS = {"[ppo]": JobSummary(620, 310, 20, 240, 5000, 400), "": JobSummary(None, None, 0, 1, 2, 3)}
SCALED = replace(NOW, autoscaling=AutoscalingSummary(5, "job [ppo] is due", 61, 5002, 403, JOBS))
NO_RESPONSE = status.Snapshot("reward", "DEPLOYING", "one moment", 11.0)


@pytest.fixture
def run_status(monkeypatch):
    def command(before, now, flags=""):
        monkeypatch.setattr(ray, "is_initialized", lambda: True)
        monkeypatch.setattr(status, "snapshot", Mock(side_effect=[before, now]))
        words = f"status --address=auto --once --interval=0.1 {flags}"
        return CliRunner().invoke(main, words, env={"COLUMNS": "200"}, catch_exceptions=False)

    return command


@pytest.mark.parametrize(
    ("now", "exit_code", "parts"),
    [
        (NOW, 0, ["reward RUNNING", "2 running, 1 starting", "some/model abc123", "10 too_long"]),
        (NOW, 0, ["12 chats, 3,456 tokens", "2.0 s 6.0 chats/s, 600 tokens/s", "batch 200"]),
        (NOW, 0, ["25.0%", "busy 1.50", "2.000 ± 1.000", "3, using 1 of 8 MiB", "by hits 9"]),
        (NOW, 0, ["prefix cache hits 7 of 10"]),
        (SCALED, 0, ["replicas 5 (job [ppo] is due)", "starts in 61 s", "5,002 held, 403 used"]),
        (SCALED, 0, ["job [ppo] 620 s 310 s 20 s 240 s 5,000 400", "unnamed callers - - 0 s"]),
        (snapshot(11.0, 4), 0, [" 0 tokens/s", "per batch 0", "saved 0.0%"]),
        (replace(NOW, models=(replace(MODEL, load_error="no such file"),)), 0, ["no such file"]),
        (replace(NOW, models=(SLOWER,)), 0, ["execution plan: eager", "fallback: no compiler"]),
        (replace(NOW, version="0.3.1"), 0, ["reward RUNNING (version 0.3.1)"]),
        (replace(NOW, status="DEPLOYING"), 0, ["reward DEPLOYING"]),
        (replace(NOW, status="DELETING"), 1, ["reward DELETING"]),
        (
            replace(NOW, deployments=(UNRESPONSIVE,)),
            1,
            ["(Batcher unresponsive)", "1 unresponsive"],
        ),
        (NO_RESPONSE, 1, ["reward DEPLOYING one moment"]),
    ],
)
def test_status_shows_the_service_and_fails_unless_all_parts_respond(
    run_status, now, exit_code, parts
):
    done = run_status(BEFORE, now)
    missing = [part for part in parts if part not in " ".join(done.output.split())]
    assert (done.exit_code, missing) == (exit_code, []), done.output


@pytest.mark.parametrize("names", [[""], ["ppo"], ["", "ppo"]])
def test_every_table_of_reward_statistics_names_its_job(run_status, names):
    steps = {1: report(Moments.from_columns({"reward": [0.0, 1.0]}))}
    output = run_status(BEFORE, replace(NOW, jobs=dict.fromkeys(names, steps))).output
    assert ("statistics of unnamed callers" in output) == ("" in names)
    assert ("statistics of job ppo" in output) == ("ppo" in names)


def test_json_has_the_same_figures(run_status):
    record = json.loads(run_status(BEFORE, NOW, "--json").output)
    assert (record["queue"]["queued_tokens"], record["totals"]["rewards"]["mean"]) == (3456, 2)
    assert record["throughput"].items() >= {"batches_per_s": 3, "errors": {"too_long": 6}}.items()


@pytest.mark.parametrize(
    "before", [NO_RESPONSE, snapshot(10.0, 11)], ids=["unresponsive", "restarted"]
)
def test_throughput_is_unknown_if_the_totals_are_not_comparable(run_status, before):
    assert json.loads(run_status(before, NOW, "--json").output)["throughput"] is None


@pytest.mark.parametrize("batches", [0, 1])
def test_the_last_batch_is_shown_only_once_there_is_one(run_status, batches):
    idle = replace(snapshot(12.0, batches), queue=QueueState(0, 0, 0, 0.0))
    assert ("last batch sent" in run_status(snapshot(10.0, 0), idle).output) == bool(batches)
