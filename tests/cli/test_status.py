"""What `reward-cluster status` shows, from snapshots made by hand."""

import dataclasses
import json
from collections import Counter

import pytest
from rich.console import Console
from support.model_info import model_info

from cluster.cli.serve import as_record
from cluster.serving.batching.load_tracker import QueueState
from cluster.serving.metrics import ServingMetrics
from cluster.serving.status import Deployment, Snapshot, status_view, throughput
from cluster.types import PromptCacheStats

MODEL = model_info(model="some/model", revision="abc123", device="cuda:0")


def look(at, totals):
    return Snapshot(
        app="reward",
        status="RUNNING",
        message="",
        at=at,
        deployments=(Deployment("Replica", "HEALTHY", {"RUNNING": 2, "STARTING": 1}),),
        models=(MODEL, MODEL),
        queue=QueueState(12, 3456, 789, 1000.0),
        totals=totals,
        prompts=PromptCacheStats(
            hits=7, misses=3, hit_tokens=2100, prompts=3, bytes=2**20, max_bytes=2**23
        ),
    )


def totals(batches, tokens):
    metrics = ServingMetrics()
    metrics.batch_done(1, 0.0, 0.0, [1.0, 3.0])
    return dataclasses.replace(
        metrics.totals,
        batches=batches,
        items=batches * 2,
        tokens=tokens,
        saved_tokens=tokens // 4,
        forward_s=batches * 0.5,
        retries=1,
        errors=Counter(too_long=batches),
    )


NOW = look(12.0, totals(10, 1600))
BUSY = throughput(look(10.0, totals(4, 400)), NOW)
DEAF = Deployment("Batcher", "HEALTHY", {"RUNNING": 1}, silent=1)
REFUSED = dataclasses.replace(MODEL, load_error="ModelRefused: no such revision")


@pytest.mark.parametrize(
    ("now", "done", "parts"),
    [
        (
            NOW,
            BUSY,
            "reward RUNNING|2 running, 1 starting|some/model|abc123|12 chats, 3,456 tokens|"
            "6.0 chats/s, 600 tokens/s|25.0%|10 too_long|2.000 ± 1.000|3, 1 of 8 MiB|7 of 10|2,100",
        ),
        (dataclasses.replace(NOW, models=(MODEL, REFUSED)), None, "no such revision"),
        (
            dataclasses.replace(NOW, deployments=(DEAF,)),
            None,
            "RUNNING (Batcher not answering)|1 running, 1 not answering",
        ),
        (Snapshot("reward", "DEPLOYING", "one moment", 0.0), None, "reward DEPLOYING one moment"),
    ],
    ids=["busy", "refused weights", "a part that does not answer", "no answer yet"],
)
def test_the_table_names_replicas_models_queue_throughput_and_errors(now, done, parts):
    console = Console(width=200)
    with console.capture() as shown:
        console.print(status_view(now, done))
    for part in parts.split("|"):
        assert part in shown.get()


def test_an_application_serves_while_its_parts_answer_whatever_is_being_replaced():
    assert NOW.serves
    assert dataclasses.replace(NOW, status="DEPLOYING").serves
    for other in ({"deployments": (DEAF,)}, {"deployments": ()}, {"status": "DELETING"}):
        assert not dataclasses.replace(NOW, **other).serves


def test_throughput_is_the_difference_of_two_looks():
    assert BUSY.seconds == 2
    assert (BUSY.items_per_s, BUSY.tokens_per_s, BUSY.batches_per_s) == (6, 600, 3)
    assert (BUSY.tokens_per_batch, BUSY.saved_share, BUSY.busy_replicas) == (200, 0.25, 1.5)
    assert BUSY.errors == {"too_long": 6}
    idle = throughput(look(0.0, totals(3, 30)), look(1.0, totals(3, 30)))
    assert (idle.tokens_per_s, idle.tokens_per_batch, idle.saved_share) == (0, 0, 0)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (None, totals(1, 10)),
        (totals(1, 10), None),
        (totals(5, 50), totals(1, 10)),  # the batcher began anew in between
    ],
)
def test_throughput_is_unknown_where_the_totals_do_not_belong_together(old, new):
    assert throughput(look(0.0, old), look(1.0, new)) is None


def test_the_record_is_json_and_holds_the_same():
    record = json.loads(json.dumps(as_record(NOW, None)))
    assert record["queue"]["queued_tokens"] == 3456
    assert record["totals"]["rewards"]["mean"] == 2
    assert record["throughput"] is None
