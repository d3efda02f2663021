"""Load reports: how a batcher writes them, and how the policy reads them.

Requests wait in the batcher, where the replicas' request counts do not include them. The batcher
therefore reports its load through Serve's `record_autoscaling_stats`, as named numbers. Serve
collects these reports only if the Batcher has an `autoscaling_config`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from cluster.serving.autoscaling.bursts import Burst
from cluster.serving.autoscaling.decision import QueueLoad

WAITING_TOKENS_KEY = "waiting_tokens"
WAITING_CALLS_KEY = "waiting_calls"
TOKENS_PER_S_KEY = "replica_tokens_per_s"
FORWARD_S_KEY = "forward_seconds"
ASLEEP_KEY = "asleep"
ON_CPU_KEY = "on_cpu"
GPUS_KEY = "gpus_per_replica"
"""These keys name the statistics that a batcher reports to the autoscaling policy."""
BURST_FIELDS = [
    "number",
    "age_s",
    "duration_s",
    "tokens",
    "pending_tokens",
    "work_s",
    "waited_s",
    "streamed_s",
]
"""A job's latest burst is reported under the keys `burst/FIELD/JOB`."""
REPEAT_BURST_S = 120.0
"""Seconds after its end for which a burst is still reported."""


class LoadUnknown(Exception):
    """A batcher's load is unknown. The policy catches this and retains its previous target."""


@dataclass(frozen=True, slots=True)
class Reports:
    """The newest reports of all batchers.

    Attributes:
        on_cpu: Whether the model runs on the CPU.
        gpus: The number of GPUs of one replica.
        forward_s: The time of all forward passes so far, by batcher id.
        bursts: The latest burst on the controller's clock, by batcher id and job.
    """

    load: QueueLoad
    on_cpu: bool
    gpus: float
    forward_s: Mapping[str, float]
    bursts: Mapping[tuple[str, str], Burst]


def encode_bursts(bursts: Mapping[str, Burst], now: float) -> dict[str, float]:
    """Return the part of a report that describes each job's latest burst.

    It contains no timestamps, because the clocks of two nodes may differ.
    """
    stats = {}
    for job, b in bursts.items():
        if now - b.end < REPEAT_BURST_S:
            times = now - b.start, b.end - b.start
            load = b.tokens, b.pending_tokens, b.work_s
            values = b.number, *times, *load, b.waited_s, b.streamed_s
            for name, value in zip(BURST_FIELDS, values, strict=True):
                stats[f"burst/{name}/{job}"] = float(value)
    return stats


class ReportAges:
    """Measures the age of each batcher's newest report on the controller's clock.

    A report's timestamp comes from the batcher's node, whose clock may be skewed by any amount.
    Timestamps are therefore used only to detect new reports, and the age counts from when a report
    was first seen. The first report counts as new, because the controller polls many times per
    second and has no reports from before its start.
    """

    def __init__(self) -> None:
        self._seen: dict[Any, tuple[float, float]] = {}

    def measure_age_s(self, batcher: Any, timestamp: float, now: float) -> float:
        """Return the seconds from when this report `timestamp` was first seen until `now`."""
        last_timestamp, first_seen_at = self._seen.get(batcher, (None, now))
        if last_timestamp != timestamp:
            first_seen_at = now
        self._seen[batcher] = (timestamp, first_seen_at)
        return now - first_seen_at

    def retain(self, batchers: Collection[Any]) -> None:
        """Forget every batcher that is not in `batchers`."""
        self._seen = {key: seen for key, seen in self._seen.items() if key in batchers}


def read_reports(context: Any, stale_s: float, tokens_per_s: float, ages: ReportAges) -> Reports:
    """Combine the newest reports in the Batcher deployment's `AutoscalingContext`.

    `tokens_per_s` is used until a batcher has measured a replica's throughput.

    Raises:
        LoadUnknown: A batcher has not reported within `stale_s`, or the service is asleep, in which
            case more replicas would not help.
    """
    ages.retain(context.running_replicas)
    if not context.running_replicas:
        raise LoadUnknown("no batcher is running")
    reports: Mapping[str, Mapping[Any, Any]] = context.raw_metrics or {}
    waiting = 0.0
    calls = 0.0
    busy = 0.0
    on_cpu = False
    gpus = 1.0
    rates = []
    forward_s = {}
    bursts = {}
    for batcher in context.running_replicas:
        try:
            points = reports[WAITING_TOKENS_KEY][batcher]
            forward = reports[FORWARD_S_KEY][batcher]
        except KeyError:
            raise LoadUnknown(
                f"batcher {batcher.unique_id} has not reported its load yet"
            ) from None
        timestamp = points[-1].timestamp
        age = ages.measure_age_s(batcher, timestamp, context.current_time)
        if age > stale_s:
            raise LoadUnknown(f"the last report of batcher {batcher.unique_id} is {age:.0f} s old")
        newest = {
            key: series[-1].value
            for key, by_batcher in reports.items()
            if (series := by_batcher.get(batcher)) and series[-1].timestamp == timestamp
        }
        if newest.get(ASLEEP_KEY):
            raise LoadUnknown(
                "the application is asleep; autoscaling resumes after `reward-cluster wake`"
            )
        waiting += points[-1].value
        calls += newest.get(WAITING_CALLS_KEY, 0.0)
        on_cpu |= bool(newest.get(ON_CPU_KEY))
        gpus = newest.get(GPUS_KEY, gpus)
        rates += [rate] if (rate := newest[TOKENS_PER_S_KEY]) > 0 else []
        seconds = forward[-1].timestamp - forward[0].timestamp
        busy += (forward[-1].value - forward[0].value) / seconds if seconds > 0 else 0.0
        forward_s[batcher.unique_id] = forward[-1].value
        for job, burst in _decode_bursts(newest, context.current_time - age).items():
            bursts[batcher.unique_id, job] = burst
    load = QueueLoad(waiting, sum(rates) / len(rates) if rates else tokens_per_s, busy, calls)
    return Reports(load, on_cpu, gpus, forward_s, bursts)


def _decode_bursts(stats: Mapping[str, float], received_at: float) -> dict[str, Burst]:
    bursts = {}
    prefix = f"burst/{BURST_FIELDS[0]}/"
    for job in (key.removeprefix(prefix) for key in stats if key.startswith(prefix)):
        number, age_s, duration_s, *rest = (stats[f"burst/{name}/{job}"] for name in BURST_FIELDS)
        start = received_at - age_s
        bursts[job] = Burst(int(number), start, start + duration_s, *rest)
    return bursts
