"""Which jobs are using a running application, as far as the service can tell."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any

import ray
from ray.exceptions import RayError

from cluster.calls.identity import make_ray_attempt
from cluster.calls.progress import Stages
from cluster.client.actor_call import ActorCall
from cluster.client.named_actors import find_actor
from cluster.errors import RewardError
from cluster.launch.serve.deploy import call_replicas
from cluster.runtime.names import BATCHER, NAMESPACE, REWARDS
from cluster.runtime.ray_jobs import list_finished_jobs
from cluster.runtime.serve_calls import fetch_serve_status
from cluster.serving.runs.summary import RunSummary
from cluster.serving.runs.views import JOB_ACTIVE_S
from cluster.serving.state.scale_to_zero import count_replicas

MAX_PAUSE_S = 7200.0
"""No job counts as active for longer after its last step. A long pause may be a relaunch."""
N_RECENT_STEPS = 10
REPLY_TIMEOUT_S = 15.0
"""A service is slowest to reply when it is most in use."""


def list_users(app: str) -> list[str]:
    """Describe the jobs that have scored recently, or have a client actor."""
    replies = _ask(app, BATCHER, "runs")
    reports = [each for each in replies if each]
    runs = [run for report in reports for run in (*report.runs, *report.evaluations)]
    actors = ray.util.list_named_actors(all_namespaces=True)
    names = [each["name"] for each in actors if each["namespace"] == NAMESPACE]

    job_names = _fetch_job_names([name for name in names if name.startswith(f"{app}@")])
    attempts = {make_ray_attempt(job): job for job in job_names}
    active = [run for run in runs if is_active(run, time.time())]
    jobs = {run.job or attempts.get(run.attempt, "") for run in active} | job_names.keys()
    running = sorted({job_names.get(job) or job for job in jobs - list_finished_jobs()})
    users = [f"the job {job!r}" if job else "an unnamed job" for job in running]
    users += [f"the client actor {name!r}" for name in names if name.startswith(f"{app}/")]
    if not users and replies and not reports:
        return ["an unknown number of jobs, because its Batcher does not respond"]
    if not users and _has_other_callers(app, is_history_recent=bool(jobs)):
        return ["a caller without a history"]
    return users


def is_active(run: RunSummary, now: float) -> bool:
    """Return whether another step is to be expected, given the job's pauses between steps."""
    steps = run.steps[-N_RECENT_STEPS:]
    pauses = [later.started_at - earlier.ended_at for earlier, later in pairwise(steps)]
    allowed_s = max(JOB_ACTIVE_S, 2 * max(pauses, default=0.0))
    return now - steps[-1].ended_at < min(allowed_s, MAX_PAUSE_S)


def _fetch_job_names(actors: Sequence[str]) -> dict[str, str]:
    """Map the Ray job of each client actor to its name, or to "" if the actor states none."""
    deadline = time.monotonic() + REPLY_TIMEOUT_S
    names: dict[str, str] = {}
    for actor in actors:
        job = actor.split("@")[1]
        names[job] = names.get(job) or _fetch_job_name(actor, deadline)
    return names


def _fetch_job_name(actor: str, deadline: float) -> str:
    with suppress(RayError, RewardError, AttributeError):  # An older release lacks the method.
        if (handle := find_actor(actor)) is not None:
            ping = ActorCall(handle, "ping", {})
            reply = ray.get(ping.ref, timeout=max(0.0, deadline - time.monotonic()))
            return str(ping.parse(reply).get("job_name", ""))
    return ""


def _has_other_callers(app: str, is_history_recent: bool) -> bool:
    """Return whether samples are waiting, or were scored recently and no history explains that."""
    functions = _list_stages(app, REWARDS)
    # A model's stage also counts as awaited while an Ingress is starting, so ask for its queue.
    queues = [each for each in _ask(app, BATCHER, "state") if each]
    is_busy = any(cause for _, cause in functions) or any(each.oldest_s for each in queues)
    stages = functions + _list_stages(app, BATCHER)
    has_scored = any(idle_s < JOB_ACTIVE_S for idle_s, _ in stages)
    return is_busy or (has_scored and not is_history_recent)


def _list_stages(app: str, deployment: str) -> list[tuple[float, str]]:
    reports: list[Stages | None] = _ask(app, deployment, "progress")
    return [stage for report in reports if report for stage in report.values()]


def _ask(app: str, deployment: str, method: str) -> list[Any]:
    """Return each running replica's reply, or None for it. A service that never ran has none."""
    status = fetch_serve_status().applications.get(app)
    found = status.deployments.get(deployment) if status else None
    if found is None or not count_replicas(found, "RUNNING", "UPDATING"):
        return []
    return call_replicas(app, deployment, method, REPLY_TIMEOUT_S)
