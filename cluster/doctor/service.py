"""Checks of a running service, over HTTP or through Ray."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import fields
from typing import Any

from cluster.calls.identity import JOB_VARIABLE
from cluster.client.command_search import find_for_command
from cluster.client.http.client import HttpClient, fetch_status
from cluster.doctor.check import Check, State, run_check
from cluster.errors import DeadlineExceeded, IncompleteInput, NotReady, RewardError
from cluster.launch.running_service import open_ray_service
from cluster.serving.runs.job import DOCTOR_JOB
from cluster.serving.state.faulty_replica import FaultyReplica
from cluster.serving.status.snapshots import Snapshot
from cluster.types import Conversation, ModelInfo, Score

SCORE_TIMEOUT_S = 20.0
"""Timeout for scoring the test chat, in seconds."""
START_TIMEOUT_S = 60.0
"""Timeout for a client actor to start and load its tokenizer, in seconds."""
HEALTHY_STATUSES = ("HEALTHY", "UPSCALING", "DOWNSCALING")
TEST_CHAT: Conversation = ("Hi", "Hello!")
Scorer = Callable[[Sequence[Conversation]], Sequence[Score | RewardError]]


def url_checks(url: str, key: str | None) -> Iterator[Check]:
    """Check the service at `url`, with the API key `key` if it requires one."""
    with HttpClient(url, key, patience_s=SCORE_TIMEOUT_S) as client:
        if not client.ready():
            yield Check("readiness", "problem", _explain_not_ready(client))
            return
        yield Check("readiness", "ok", f"{url} is ready")
        check = run_check("model and key", lambda: _describe_model(client.model()))
        yield check
        if check.state != "ok":
            return
        status = _fetch_status_if_any(client)
        for record in status.get("faulty_replicas", ()):
            known = {field.name: record[field.name] for field in fields(FaultyReplica)}
            yield Check("device", "note", FaultyReplica(**known).describe())
        for warning in status.get("rounding_warnings", ()):
            yield Check("rounding", "note", warning)
        if standby_apps := status.get("standby_apps"):
            yield _skip_scoring(standby_apps)
        else:
            yield scoring_check(lambda chats: client.score(chats, deadline_s=SCORE_TIMEOUT_S))


def _fetch_status_if_any(client: HttpClient) -> dict[str, Any]:
    try:
        return fetch_status(client)
    except RewardError:
        return {}


def _skip_scoring(standby_apps: Sequence[str]) -> Check:
    names = ", ".join(map(repr, standby_apps))
    return Check("scoring", "note", f"not tried, because it would start a replica of {names}")


def app_checks(app: str, key: str | None = None) -> Iterator[Check]:
    """Find the Serve application `app` and check it: on Ray, or else over HTTP with `key`."""
    url = None

    def describe() -> str:
        nonlocal url, key
        service = find_for_command(app, key=key)
        url = service.url
        key = service.key
        if url:
            return f"{app!r} is served at {url}"
        from cluster.runtime.ray_session import require_app

        require_app(app)
        return f"{app!r} is deployed"

    check = run_check("application", describe)
    yield check
    if check.state == "problem":
        return
    if url:
        yield from url_checks(url, key)
        return
    from cluster.client.ray_client import RewardService

    now = open_ray_service(app).read_status(SCORE_TIMEOUT_S)
    yield from snapshot_checks(now)
    if not now.serves:
        return
    check = run_check("client actor", lambda: _start_client(RewardService(app)))
    yield check
    if check.state == "ok" and now.standby_apps:
        yield _skip_scoring(now.standby_apps)
    elif check.state == "ok":
        yield scoring_check(
            lambda chats: RewardService(app).score(chats, deadline_s=SCORE_TIMEOUT_S)
        )


def snapshot_checks(now: Snapshot) -> Iterator[Check]:
    """Check the deployments, models, disks and queue in a status snapshot."""
    state: State = "ok" if now.status == "RUNNING" else "problem"
    yield Check("status", state, f"{now.status} {now.message}".strip())
    for deployment in now.deployments:
        n = deployment.replicas.get("RUNNING", 0)
        other = {name: k for name, k in deployment.replicas.items() if name != "RUNNING" and k}
        other_states = "".join(f", {k} {name}" for name, k in other.items())
        unresponsive = f", {deployment.silent} of them unresponsive" if deployment.silent else ""
        text = f"{n} running{unresponsive}{other_states}; {deployment.status}"
        healthy = n > 0 and not unresponsive and deployment.status in HEALTHY_STATUSES
        if deployment.on_standby:
            text = f"{text}; a replica starts on demand"
            healthy = True
        hint = "" if healthy else ": see `reward-cluster status` and the Ray logs"
        yield Check(deployment.name, "ok" if healthy else "problem", text + hint)
    for model in {info.model: info for info in (*now.models, now.standby_model) if info}.values():
        yield Check("model", "problem" if model.load_error else "ok", _describe_model(model))
    for fault in now.faulty_replicas:
        yield Check("device", "note", fault.describe())
    for warning in now.rounding_warnings:
        yield Check("rounding", "note", warning)
    for line in now.full_disks:
        yield Check("disk", "problem", line)
    if now.queue is not None:
        queue = now.queue
        text = f"{queue.queued_items} items ({queue.queued_tokens} tokens) queued"
        if queue.struck:
            text += f"; unresponsive replicas: {', '.join(queue.struck)}"
        yield Check("queue", "note" if queue.struck else "ok", text)


def scoring_check(score: Scorer) -> Check:
    """Score one test chat, as a trainer would."""

    def describe() -> str:
        started = time.monotonic()
        with _calling_as_doctor():
            [result] = score([TEST_CHAT])
        if isinstance(result, IncompleteInput):
            return f"the service responds, but the test chat lacks fields or a group: {result}"
        if isinstance(result, RewardError) and result.kind == "judge_as_reward":
            return "the model responds; it serves hosted judges, and has no reward of its own"
        if isinstance(result, RewardError):
            raise result
        ms = (time.monotonic() - started) * 1000
        return (
            f"a chat of {result.n_tokens} tokens got the reward {result.reward:.3f} in {ms:.0f} ms"
        )

    return run_check("scoring", describe)


@contextmanager
def _calling_as_doctor() -> Iterator[None]:
    """Keep the block's calls out of the histories, also of a job that the environment names."""
    before = os.environ.get(JOB_VARIABLE)
    os.environ[JOB_VARIABLE] = DOCTOR_JOB
    try:
        yield
    finally:
        del os.environ[JOB_VARIABLE]
        if before is not None:
            os.environ[JOB_VARIABLE] = before


def _start_client(service: Any) -> str:
    """Wait until the client actor of `service` is ready, and return a description of it."""
    import ray
    from ray.exceptions import GetTimeoutError

    ready = service.client.ready.remote(START_TIMEOUT_S)
    try:
        revision = ray.get(ready, timeout=START_TIMEOUT_S)
    except (GetTimeoutError, DeadlineExceeded):
        raise DeadlineExceeded(
            f"the client actor did not start within {START_TIMEOUT_S:g} s: the machine is busy, or "
            "Ray has no capacity for its process; see `ray status`"
        ) from None
    return f"started, with the tokenizer of revision {revision}" if revision else "started"


def _describe_model(model: ModelInfo) -> str:
    if not model.model:
        return "no model: the service has only rules, functions or judges"
    text = f"{model.model} @ {model.revision}, {model.numerics}, {model.device}"
    text += f"; adapters {', '.join(model.adapters)}" if model.adapters else ""
    return f"{text}; newer weights failed to load: {model.load_error}" if model.load_error else text


def _explain_not_ready(client: HttpClient) -> str:
    try:
        client.model()
    except NotReady as error:
        return f"{error}; start one with `reward-cluster serve`, or wait until it has loaded"
    except RewardError:
        pass  # The service responds, but needs a key.
    return f"{client.url} responds, but no replica is ready; wait, or run `reward-cluster status`"
