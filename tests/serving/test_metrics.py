"""The metrics and log events that batches, errors and retries produce."""

import json
import logging
from collections import Counter
from functools import partial

import numpy as np
import pytest
from ray._common.formatters import JSONFormatter

from cluster.serving.runs.moments import LENGTH, REPETITION, Moments, report
from cluster.serving.telemetry import metrics, ray_metrics
from cluster.serving.telemetry.log_events import LOGGER, log_event
from cluster.serving.telemetry.metric_definitions import (
    ALL,
    AUTOSCALING_METRICS,
    COMPONENT_METRICS,
    PROMPT_METRICS,
)
from cluster.types import PromptCacheStats


@pytest.fixture
def sink():
    return ray_metrics.RaySink()


@pytest.fixture
def exported(monkeypatch):
    """The exported values by name and tags: sums for counters, otherwise the last value."""
    found = Counter()

    def record(metric, value, tags):
        assert set(tags) == set(metric.tags)
        key = " ".join([metric.name.removeprefix("reward_"), *tags.values()])
        found[key] = value + (found[key] if metric.kind == "counter" else 0)

    monkeypatch.setattr(ray_metrics, "_create_recorder", lambda metric: partial(record, metric))
    return found


def test_metric_names_are_unique_and_only_histograms_have_buckets():
    every = [*ALL, *PROMPT_METRICS, *COMPONENT_METRICS, *AUTOSCALING_METRICS]
    assert len({metric.name for metric in every if metric.name.startswith("reward_")}) == len(every)
    for metric in every:
        assert bool(metric.buckets) == (metric.kind == "histogram")
        assert list(metric.buckets) == sorted(set(metric.buckets))


def test_a_batch_records_its_fill_and_prefix_savings(sink, exported):
    serving = metrics.ServingMetrics(sink)
    serving.record_batch_formed(tokens=400, unique=100, budget=200)
    serving.record_batch_formed(tokens=100, unique=100, budget=200)
    assert exported == {"batch_fill": 0.5, "prefix_saved_tokens": 300, "prefix_saved_share": 0}
    serving.record_batch_scored(0, queue_s=0.0, forward_s=0.25, rewards=[])
    assert "mean" not in exported, "a batch without a reward has no distribution"
    serving.record_batch_scored(400, queue_s=0.5, forward_s=0.25, rewards=[1.0, 2.0])
    expected = {"scored_tokens": 400, "scored_items": 2, "forward_seconds": 0.25, "mean": 1.5}
    assert exported.items() >= expected.items()
    totals = serving.totals
    assert totals.batches == 2
    assert totals.items == 2
    assert totals.tokens == 400
    assert totals.saved_tokens == 300


def test_each_component_records_its_distribution_and_correlations(sink, exported):
    columns = {LENGTH: [10, 20, 30], REPETITION: [0, 0, 0], "long": [1, 2, 3], "same": [1, 1, 1]}
    metrics.ServingMetrics(sink).record_reward_health(report(Moments.from_columns(columns)))
    names = "mean", "std", "saturation", "length_correlation", "repetition_correlation"
    for reward, values in (("long", [2, (2 / 3) ** 0.5, 1 / 3, 1, 0]), ("same", [1, 0, 1, 0, 0])):
        assert [exported.pop(f"component_{n} {reward}") for n in names] == pytest.approx(values)
    assert exported == {"component_agreement long same": 0, "component_agreement same long": 0}


def test_failed_rewards_and_the_tokens_of_judges_are_counted(sink, exported):
    metrics.ComponentMetrics(sink).record_error("kind", "scoring_failed", 2)
    metrics.ComponentMetrics(sink).record_judge_tokens("kind", read=7, written=0)
    assert exported == {"component_errors kind scoring_failed": 2, "judge_tokens kind read": 7}


def test_gauges_are_refreshed_without_counting_anything_twice(sink, exported):
    serving = metrics.ServingMetrics(sink)
    for items in (3, 2):
        serving.record_queue(items, tokens=50)
    serving.record_batch_scored(1, queue_s=0.5, forward_s=0.25, rewards=[1.0])
    serving.record_error("too_long", 2)
    before = dict(exported)
    del exported["queued_items"], exported["quantile 0.5"]
    sink.repeat_gauges()
    assert exported == before | {"queued_items": 2, "errors too_long": 2}


def test_the_distribution_covers_8192_rewards_and_is_updated_once_a_second(sink, exported):
    now = 0
    seen = []
    rng = np.random.default_rng(0)
    serving = metrics.ServingMetrics(sink, lambda: now)
    for n in (1, 8190, 1, 20_000, 3000, 8192, 7):
        now += 1
        rewards = rng.normal(size=n).tolist()
        last = (seen + rewards)[-8192:]
        for batch in (rewards, [100.0]):  # the second comes too soon to show
            serving.record_batch_scored(tokens=1, queue_s=0.0, forward_s=0.1, rewards=batch)
            seen += batch
        found = serving.totals.rewards.n, *(exported[k] for k in ("mean", "std", "quantile 0.25"))
        expected = len(last), np.mean(last), np.std(last), np.quantile(last, 0.25)
        assert found == pytest.approx(expected)


def test_prefix_cache_counters_keep_increasing_across_weight_changes(sink, exported):
    prompts = metrics.PrefixCacheMetrics(sink)
    for hits, misses, tokens, size in ((1, 2, 10, 300), (4, 2, 40, 300), (0, 1, 0, 100)):
        prompts.record(PromptCacheStats(hits, misses, tokens, bytes=size))
    names = ("hits", "misses", "hit_tokens", "bytes")
    assert [exported[f"prompt_cache_{name}"] for name in names] == [4, 3, 40, 100]
    assert metrics.sum_prefix_cache_stats(
        [PromptCacheStats(1, 2), PromptCacheStats(3, 4)]
    ) == PromptCacheStats(4, 6)


def test_the_batcher_counts_the_cache_use_of_a_replica_that_exports_no_counters(sink, exported):
    prompts = metrics.PrefixCacheMetrics(sink, False)
    batcher = metrics.ServingMetrics(sink)
    totals = (1, 2, 10), (4, 2, 40), (0, 1, 0)
    increases = [prompts.record(PromptCacheStats(*each, bytes=100)) for each in totals]
    assert dict(exported) == {"prompt_cache_bytes": 100}
    for increase in increases:
        batcher.record_cache_use(increase)
    names = ("hits", "misses", "hit_tokens")
    assert [exported[f"prompt_cache_{name}"] for name in names] == [4, 3, 40]


def test_an_event_reads_as_text_and_keeps_its_fields_in_rays_json(caplog):
    with caplog.at_level(logging.INFO, LOGGER):
        log_event("batch_done", items=3, seconds=0.123456, route=None)
    with caplog.at_level(logging.WARNING, LOGGER):
        log_event("http_request", status=200)
        log_event("device_lost", level=logging.ERROR, node="a")
    done, lost = caplog.records
    assert done.getMessage() == "batch_done items=3 seconds=0.1235"
    assert lost.getMessage() == "device_lost node=a"
    encoded = json.loads(JSONFormatter().format(done))
    assert encoded["event"] == "batch_done"
    assert encoded["items"] == 3
    assert encoded["seconds"] == 0.123456
    assert "route" not in encoded
