"""The sink that exports a process's metrics through Ray's Prometheus endpoint."""

from __future__ import annotations

from typing import Any

from ray.serve import metrics

from cluster.serving.telemetry.metric_definitions import Metric


class RaySink:
    """Exports metric values through Ray. Each Ray metric is created on its first use.

    Ray drops a gauge that has not been set for about 20 s, so every health check calls
    `repeat_gauges`. With `keep_gauges=False`, the caller sets them again itself.
    """

    def __init__(self, keep_gauges: bool = True) -> None:
        self._keep_gauges = keep_gauges
        self._recorders: dict[str, Any] = {}
        self._gauges: dict[tuple[str, ...], tuple[Metric, float, dict[str, str]]] = {}

    def record(self, metric: Metric, value: float, tags: dict[str, str]) -> None:
        recorder = self._recorders.get(metric.name)
        if recorder is None:
            recorder = self._recorders[metric.name] = _create_recorder(metric)
        recorder(value, tags=tags)
        if metric.kind == "gauge" and self._keep_gauges:
            self._gauges[metric.name, *tags.values()] = metric, value, tags

    def repeat_gauges(self) -> None:
        """Set every gauge to its last value again."""
        for last in list(self._gauges.values()):
            self.record(*last)


def _create_recorder(metric: Metric) -> Any:
    options: dict[str, Any] = {"description": metric.description, "tag_keys": metric.tags}
    if metric.kind == "counter":
        return metrics.Counter(metric.name, **options).inc
    if metric.kind == "gauge":
        return metrics.Gauge(metric.name, **options).set
    return metrics.Histogram(metric.name, boundaries=list(metric.buckets), **options).observe
