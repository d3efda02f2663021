"""The top of every view of `status`: the service's state, and what is wrong, with its remedy."""

from __future__ import annotations

from collections.abc import Iterator

from rich.text import Text

from cluster.runtime.names import REPLICA
from cluster.serving.status.layout import Block, format_count, make_line
from cluster.serving.status.snapshots import Deployment, Snapshot

_BY_STATUS = {
    "NOT_DEPLOYED": "There is no such service. Start it with `reward-cluster serve`, or select "
    "another with --app or --url.",
    "UNKNOWN": "The service's state cannot be read, but it may still be scoring. If this lasts and "
    "Serve's controller is the cause, kill the process ray::ServeController, which Ray restarts.",
    "DEPLOY_FAILED": "The last deployment failed. Correct its cause, which the service's log has "
    "in full, and deploy again.",
    "DELETING": "The service is shutting down. Start it again with `reward-cluster serve`.",
}
_MAX_FAULTS = 3
_STARTING_STATES = ("STARTING", "RECOVERING", "UPDATING")


def render_head(now: Snapshot) -> Block:
    """Return the first line, which scripts read, and a warning for each problem."""
    color = "green" if now.serves else "yellow"
    unresponsive = [each.name for each in now.deployments if not each.answers and each.silent]
    words = [now.version and f"(version {now.version})", now.message]
    words += [f"({', '.join(unresponsive)} unresponsive)" if unresponsive else ""]
    head = Text.assemble(now.app, " ", (now.status, color), *(f" {word}" for word in words if word))
    return [head, *map(make_warning, _list_problems(now))]


def make_warning(text: str) -> Text:
    """Return a line that stands out even without colours."""
    return make_line(f"WARNING: {text}", "yellow")


def _list_problems(now: Snapshot) -> Iterator[str]:
    if now.status in _BY_STATUS:
        yield _BY_STATUS[now.status]
    elif not now.deployments:
        yield "The service is starting. If this lasts, read the service's log."
    if now.status != "DELETING":
        yield from _describe_missing(now)
        yield from _describe_unresponsive(now)
    if now.queue and now.queue.asleep:
        yield (
            f"The service is asleep (level {now.queue.asleep}), so calls wait. Run `reward-cluster "
            "wake`, unless a trainer is using its GPUs and will wake it."
        )
    for warning in now.reward_warnings:
        remedy = ". Its samples wait until it works again; check its server or code."
        yield warning.rstrip(".") + remedy if warning in now.reward_outages else warning
    yield from _describe_faulty(now)
    yield from now.rounding_warnings
    yield from now.full_disks
    models = filter(None, (*now.models, now.standby_model))
    for error in sorted({model.load_error for model in models if model.load_error}):
        yield (
            f"The requested weights failed to load, so the previous ones are served: "
            f"{error.rstrip('.')}. Correct the model, and deploy again."
        )
    if now.recording and now.recording.error:
        yield now.recording.error


def _describe_faulty(now: Snapshot) -> Iterator[str]:
    for fault in now.faulty_replicas[-_MAX_FAULTS:]:
        yield fault.describe()
    if earlier := now.faulty_replicas[:-_MAX_FAULTS]:
        count = format_count(len(earlier), "more replica")
        yield f"{count} failed that check earlier; see `reward-cluster status --once --json`."


def _describe_missing(now: Snapshot) -> Iterator[str]:
    missing = [each for each in now.deployments if not each.replicas.get("RUNNING")]
    unhealthy = [each for each in now.deployments if each.status == "UNHEALTHY" and not each.silent]
    starting = [
        each.name
        for each in missing
        if each not in unhealthy and (_is_starting(each) or not each.on_standby)
    ]
    if starting and now.status != "DEPLOY_FAILED":
        verb = "is" if len(starting) == 1 else "are"
        subject = f"{', '.join(starting)} {verb} starting"
        if REPLICA in starting:
            subject = "No replica has loaded the model yet"
        yield (
            f"{subject}, so calls wait. If this lasts, look for a free GPU or CPU in `ray status`, "
            "and for an error in the service's log."
        )
    for each in unhealthy:
        yield (
            f"{each.name} is UNHEALTHY, and Serve restarts its failed processes. If this lasts, "
            "read the cause in the service's log."
        )


def _is_starting(deployment: Deployment) -> bool:
    return any(deployment.replicas.get(state) for state in _STARTING_STATES)


def _describe_unresponsive(now: Snapshot) -> Iterator[str]:
    n_struck = len(now.queue.struck) if now.queue else 0
    for each in now.deployments:
        n_running = each.replicas.get("RUNNING", 0)
        n_hung = min(n_running, max(each.silent, n_struck * (each.name == REPLICA)))
        if not n_hung:
            continue
        verb = "does" if n_hung == 1 else "do"
        if each.name == REPLICA:
            subject = f"{n_hung} of {format_count(n_running, 'replica')} {verb} not respond"
        else:
            subject = f"{each.name} {'has a process that ' * (n_hung < n_running)}does not respond"
        effect = "calls wait" if n_hung == n_running else "the others take over"
        yield (
            f"{subject}, so {effect}. Serve replaces a hung process by itself. If this recurs, "
            "look for memory or CUDA errors in the service's log."
        )
