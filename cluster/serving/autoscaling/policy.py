"""The Serve autoscaling policy, which passes the batchers' load reports to `decide`.

Only an application-level policy can read another deployment's reports. Such a policy replaces
Serve's default for every deployment, so this one also scales Rewards and Ingress, by their ongoing
requests.

Invariants: the policy never raises, because an exception would stop the controller's work on every
application, and it never blocks. If any batcher's load is unknown or stale, the previous target is
retained. Serve applies the delays, factors and bounds in the Replica's `autoscaling_config`.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from cluster.runtime.names import BATCHER, REPLICA
from cluster.serving.autoscaling.decision import Reaction, Replicas, Settings, decide
from cluster.serving.autoscaling.history import History
from cluster.serving.autoscaling.reports import LoadUnknown, ReportAges, Reports, read_reports
from cluster.serving.autoscaling.spare_gpus import SpareGpus
from cluster.serving.autoscaling.store import Store
from cluster.serving.autoscaling.summary import summarize

logger = logging.getLogger("ray.serve.reward_cluster")

UPSCALE_DELAY_S = 10.0
DOWNSCALE_DELAY_S = 300.0
"""These two delays apply to traffic without a rhythm, where Serve's own delay is 0."""


class TokenPolicy:
    """Scales the replicas by queued tokens, and ahead of each job's steps.

    It is the `autoscaling_policy` in serve_config.yaml.

    Args:
        target_drain_s: The seconds within which a queue that was not predicted should drain.
        tokens_per_s: The throughput of one replica, used until the batcher has measured it.
        stale_s: The age at which a report is ignored and the previous target is retained. It should
            exceed the Batcher's `metrics_interval_s` plus a fifth of its `look_back_period_s`.
        max_cpu_replicas: The replica limit for a model on the CPU, where Ray does not reserve a
            replica's memory. If None, only `max_replicas` applies.
        acceptable_wait_s: The seconds that a training step may wait for its rewards. Jobs with
            regular steps then get replicas ahead of each step, and release them after it. If None,
            the replicas only follow the queue.
        release_s: The seconds from the release of a replica until its GPU is free, as when its node
            has to leave first. They count as held, and a pause must be that much longer to release
            a replica.
    """

    def __init__(
        self,
        target_drain_s: float = 5.0,
        tokens_per_s: float = 40_000.0,
        stale_s: float = 30.0,
        max_cpu_replicas: int | None = None,
        acceptable_wait_s: float | None = None,
        release_s: float = 0.0,
    ) -> None:
        if min(target_drain_s, tokens_per_s, stale_s) <= 0:
            raise ValueError(
                "the autoscaling policy's target_drain_s, tokens_per_s and stale_s must be "
                f"positive, got {target_drain_s}, {tokens_per_s} and {stale_s}"
            )
        if max_cpu_replicas is not None and max_cpu_replicas < 1:
            raise ValueError(f"max_cpu_replicas must be at least 1, got {max_cpu_replicas}")
        if acceptable_wait_s is not None and acceptable_wait_s <= 0:
            raise ValueError(f"acceptable_wait_s must be positive, got {acceptable_wait_s}")
        if release_s < 0:
            raise ValueError(f"release_s must be at least 0, got {release_s}")
        self._max_cpu_replicas = max_cpu_replicas
        self._target_drain_s = target_drain_s
        self._tokens_per_s = tokens_per_s
        self._stale_s = stale_s
        self._acceptable_wait_s = acceptable_wait_s
        self._release_s = release_s
        self._report_ages = ReportAges()
        self._history = History(release_s)
        self._store: Store | None = None
        self._spare_gpus: SpareGpus | None = None
        self._reaction: Reaction | None = None
        self._target: int | None = None
        self._reason = self._change_reason = "the initial number of replicas"
        self._warned = False

    def __call__(
        self, contexts: Mapping[Any, Any]
    ) -> tuple[dict[Any, float], dict[Any, dict[str, Any]]]:
        """Return each deployment's target number of replicas, given its `AutoscalingContext`."""
        return {key: self._compute_target(ctx, contexts) for key, ctx in contexts.items()}, {}

    def _compute_target(self, ctx: Any, contexts: Mapping[Any, Any]) -> float:
        current_target: int = ctx.target_num_replicas
        if ctx.deployment_name == BATCHER:
            return current_target
        try:
            if ctx.deployment_name != REPLICA:
                return _scale_by_requests(ctx)
            self._observe_replicas(ctx)
            target = self._scale_replicas(ctx, self._read_reports(contexts))
        except Exception as error:
            self._warn_once(current_target, error)
            return current_target
        self._warned = False
        return target

    def _observe_replicas(self, ctx: Any) -> None:
        """Log a change of the target when Serve has made it, which may be after a delay."""
        target = ctx.target_num_replicas
        if self._target not in (None, target):
            self._change_reason = self._reason
            logger.info(
                "Scaling application %r from %d to %d replicas: %s.",
                *(ctx.app_name, self._target, target, self._reason),
            )
        self._target = target
        self._reason = "Serve applied its config or received a request at zero replicas"
        self._history.observe_replicas(
            target, ctx.current_num_replicas, ctx.current_time, ctx.capacity_adjusted_min_replicas
        )

    def _scale_replicas(self, ctx: Any, reports: Reports) -> int:
        now = ctx.current_time
        current = ctx.target_num_replicas
        history = self._history
        if self._reaction is None:
            self._reaction = self._restore(ctx, reports)
            if self._reaction is None:
                return int(current)
        history.observe_reports(reports, now)
        limit = ctx.capacity_adjusted_max_replicas
        if reports.on_cpu:
            limit = min(limit, self._max_cpu_replicas or limit)
        config = ctx.config
        settings = Settings(
            self._acceptable_wait_s,
            self._target_drain_s,
            limit,
            0.0 if config.upscale_delay_s else UPSCALE_DELAY_S,
            0.0 if config.downscale_delay_s else DOWNSCALE_DELAY_S,
        )
        start_s = history.starts.start_s + config.upscale_delay_s
        room = None
        if ctx.app_name is not None and not reports.on_cpu:
            self._spare_gpus = self._spare_gpus or SpareGpus()
            self._spare_gpus.poll(now)
            room = self._spare_gpus.find_room(reports.gpus, ctx.current_num_replicas)
        replicas = Replicas(
            target=current,
            running=ctx.current_num_replicas,
            requested_at=history.starts.requested_at,
            start_s=start_s,
            room=room,
            release_s=self._release_s,
        )
        target, reason, self._reaction = decide(
            now, reports.load, history.forecasts, replicas, settings, self._reaction
        )
        target = max(target, min(1, int(ctx.capacity_adjusted_min_replicas)))
        if target != current:
            self._reason = reason
        if self._store is not None and self._store.is_due(now):
            record = history.to_record() | {"reaction": self._reaction}
            summary = summarize(history, current, self._change_reason, reports.gpus, now)
            self._store.save(list(reports.forward_s), record, summary, now)
        return min(target, self._max_cpu_replicas or target) if reports.on_cpu else target

    def _restore(self, ctx: Any, reports: Reports) -> Reaction | None:
        """Continue from the stored history, if any. Returns None while it is being read."""
        if ctx.app_name is None:  # A simulation has no application, and stores nothing.
            return Reaction(ctx.target_num_replicas)
        self._store = self._store or Store(ctx.app_name)
        loading = self._store.load(list(reports.forward_s))
        if not loading.done():
            return None
        try:
            record = loading.result()
            reaction = Reaction(*record["reaction"])
            self._history.restore(record)
        except (KeyError, TypeError, ValueError):  # There is none, or it is of another release.
            return Reaction(ctx.target_num_replicas)
        return reaction

    def _read_reports(self, contexts: Mapping[Any, Any]) -> Reports:
        for ctx in contexts.values():
            if ctx.deployment_name == BATCHER:
                return read_reports(ctx, self._stale_s, self._tokens_per_s, self._report_ages)
        raise LoadUnknown(
            f"the {BATCHER} deployment does not report its load; add an autoscaling_config to it"
        )

    def _warn_once(self, current_target: int, error: Exception) -> None:
        """Log once per outage, because the controller calls the policy ten times per second."""
        if not self._warned:
            is_bug = not isinstance(error, LoadUnknown)
            logger.warning(
                "Autoscaling stays at %d replicas: %s", current_target, error, exc_info=is_bug
            )
        self._warned = True


def _scale_by_requests(ctx: Any) -> float:
    """Return the replica count that Serve's default policy would choose. Serve rounds it later."""
    if not ctx.current_num_replicas:
        return float(ctx.target_num_replicas)
    return float(ctx.total_num_requests / ctx.config.get_target_ongoing_requests())
