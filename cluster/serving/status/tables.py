"""Renders the tables of `reward-cluster status`."""

from __future__ import annotations

from collections import Counter

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from cluster.rewards.effect import LABELS
from cluster.rewards.effect_table import format_effects
from cluster.serving.autoscaling.decision import label_job
from cluster.serving.autoscaling.summary import AutoscalingSummary
from cluster.serving.names import REPLICA
from cluster.serving.runs.messages import OUTCOMES
from cluster.serving.runs.summary import RunSummary, StepSummary
from cluster.serving.status.snapshots import (
    Snapshot,
    StepReports,
    Throughput,
)

N_SHOWN_RUNS, N_SHOWN_STEPS = 3, 8


def render_status(now: Snapshot, rates: Throughput | None) -> RenderableType:
    """Render the status as a column of tables."""
    color = "green" if now.serves else "yellow"
    unresponsive = [each.name for each in now.deployments if not each.answers and each.silent]
    words = [now.version and f"(version {now.version})", now.message]
    words += [f"({', '.join(unresponsive)} unresponsive)" if unresponsive else ""]
    head = Text.assemble(now.app, " ", (now.status, color), *(f" {word}" for word in words if word))
    jobs = {label_job(job): steps for job, steps in now.jobs.items()} or {"": now.rewards}
    tables = [
        *map(_render_run, now.runs[:N_SHOWN_RUNS]),
        *(_render_run(run, is_evaluation=True) for run in now.evaluations[:N_SHOWN_RUNS]),
        _render_usage(now),
        _render_deployments(now),
        _render_models(now),
        _render_shared_gpus(now),
        _render_queue(now, rates),
        *(_render_autoscaling(now.autoscaling) if now.autoscaling else ()),
        _render_outcomes(now),
    ]
    tables += [_render_rewards(label, steps) for label, steps in jobs.items()]
    models = (*now.models, now.standby_model)
    errors = sorted({model.load_error for model in models if model and model.load_error})
    load_failures = (f"requested weights failed to load: {reason}" for reason in errors)
    recording = now.recording
    unrecorded = [recording.error] if recording and recording.error else []
    warnings = (*now.reward_warnings, *now.full_disks, *load_failures, *unrecorded)
    problems = (Text(line, "yellow") for line in warnings)
    notes = [
        Text(line) for line in (*_describe_effects(now), *_describe_execution(now), *now.remarks)
    ]
    if recording:
        size = f"{recording.mib:,.1f} of {recording.max_mib:,.0f} MiB"
        notes.append(Text(f"recording to {recording.folder} ({size})"))
    return Group(head, *problems, *(table for table in tables if table.row_count), *notes)


def _render_run(run: RunSummary, is_evaluation: bool = False) -> Table:
    """Tabulate evenly spaced steps of a job, from its first to its latest."""
    steps, latest = run.steps, run.steps[-1].rewards
    name = "reward" if "reward" in latest else next(iter(latest), "reward")
    table = _make_table(run.unit, name, "length", "flat groups", "failed", "waited")
    subject = "evaluation" if is_evaluation else f"{run.unit}s"
    table.title = Text(f"{subject} of {label_job(run.job or run.attempt)}")
    shown = {round(i * (len(steps) - 1) / (N_SHOWN_STEPS - 1)) for i in range(N_SHOWN_STEPS)}
    for step in (steps[i] for i in sorted(shown)):
        reward, flat = step.rewards.get(name), step.flat_groups.get(name)
        table.add_row(
            _label_steps(step),
            "-" if reward is None else f"{reward.mean:.3f} ± {reward.std:.3f}",
            "-" if step.length is None else f"{step.length:,.0f}",
            "-" if flat is None else f"{flat:.0%}",
            f"{step.n_failed:,} of {step.n_samples:,}",
            f"{step.waited_s:,.1f} s",
        )
    caption = []
    if len(steps) > 1 and (elapsed_s := steps[-1].ended_at - steps[0].started_at) > 0:
        waited_s = sum(step.waited_s * step.n_steps for step in steps)
        share = min(1.0, waited_s / elapsed_s)
        caption.append(f"waited for rewards {share:.0%} of {elapsed_s:,.0f} s")
    if changes := [_label_steps(step) for step in steps if step.model_changed]:
        caption.append(f"a model changed at {run.unit} {', '.join(changes[-N_SHOWN_STEPS:])}")
    if run.may_include_evaluation:
        caption.append("may include evaluation")
    table.caption = Text("; ".join(caption))
    return table


def _describe_effects(now: Snapshot) -> list[str]:
    lines = []
    for run in now.runs[:N_SHOWN_RUNS]:
        if table := format_effects(run.effects):
            job = label_job(run.job or run.attempt)
            lines += [f"what the rewards teach in the {run.unit}s of {job}:", *table, ""]
    return lines


def _label_steps(step: StepSummary) -> str:
    return str(step.first) if step.first == step.last else f"{step.first}-{step.last}"


def _render_usage(now: Snapshot) -> Table:
    table = _make_table("GPU use of", "replicas", "tokens", "GPU-s used", "GPU-s held")
    for app, usage in now.usage.items():
        role = f" ({'judge ' * usage.is_judge}{', '.join(usage.rewards)})" if usage.rewards else ""
        seconds = (f"{max(each, default=0):,.0f}" for each in (usage.gpu_s_used, usage.gpu_s_held))
        table.add_row(Text(app + role), str(usage.replicas), f"{usage.tokens:,}", *seconds)
    return table


def _describe_execution(now: Snapshot) -> list[str]:
    """Return lines that say which kernels, attention backend and prefix sharing the replicas use.

    Each distinct combination is followed by the faster options that were rejected at load time.
    """
    lines = []
    plans = Counter((model.execution_plan, model.fallbacks) for model in now.models)
    for (plan, fallbacks), count in plans.items():
        if plan:
            share = f" ({count} of {len(now.models)} replicas)" if len(plans) > 1 else ""
            lines.append(f"execution plan{share}: {plan}")
        lines += [f"fallback: {fallback}" for fallback in fallbacks]
    return lines


def _render_deployments(now: Snapshot) -> Table:
    table = _make_table("deployment", "status", "replicas")
    for each in now.deployments:
        states = [f"{n} {state.lower()}" for state, n in each.replicas.items()]
        states += [f"{each.silent} unresponsive"] if each.silent else []
        if each.on_standby and not states:
            states = ["none; the next request starts one"]
        table.add_row(each.name, each.status, ", ".join(states))
    return table


def _render_models(now: Snapshot) -> Table:
    names = ["model", "revision", "device", "dtype", "numerics", "replicas"]
    counts = {now.standby_model: 0} if now.standby_model else Counter(now.models)
    if adapted := any(model.adapters for model in counts):
        names.append("adapters")
    table = _make_table(*names)
    for model, count in counts.items():
        row = [model.model, model.revision, model.device, model.dtype, model.numerics, str(count)]
        row += [", ".join(model.adapters)] if adapted else []
        table.add_row(*row)
    return table


def _render_shared_gpus(now: Snapshot) -> Table:
    table = _make_table("shared GPU", "replica", "pid", "device opened")
    for each in now.shared_gpus:
        table.add_row(
            ",".join(each.names), each.replica, str(each.pid), "\n".join(each.uuids) or "-"
        )
    return table


def _render_queue(now: Snapshot, rates: Throughput | None) -> Table:
    table = _make_table("queue and throughput", "")
    if now.deployments and all(each.name != REPLICA for each in now.deployments):
        return table  # A service without a model has no batches, so the table is empty.
    queue, totals = now.queue, now.totals
    if queue is not None:
        if queue.asleep:
            table.add_row("asleep", f"level {queue.asleep}; calls wait for `reward-cluster wake`")
        table.add_row("queued", f"{queue.queued_items:,} chats, {queue.queued_tokens:,} tokens")
        table.add_row("running", f"{queue.running_tokens:,} tokens")
        table.add_row("oldest pending chat", f"{queue.oldest_s:.1f} s")
        if queue.running_tokens or (totals and (totals.batches or totals.retries)):
            table.add_row("last batch sent", f"{queue.since_dispatch_s:.1f} s ago")
        if queue.struck:
            table.add_row("unresponsive replicas", ", ".join(queue.struck))
    if rates is not None:
        speed = f"{rates.items_per_s:,.1f} chats/s, {rates.tokens_per_s:,.0f} tokens/s"
        table.add_row(f"last {rates.seconds:.1f} s", speed)
        table.add_row("tokens per batch", f"{rates.tokens_per_batch:,.0f}")
        table.add_row("prefix tokens saved", f"{rates.saved_share:.1%}")
        table.add_row("replicas busy", f"{rates.busy_replicas:.2f}")
    if (cache := now.prompts) is not None and cache.max_bytes:
        usage = (
            f"{cache.prompts:,}, using {cache.bytes / 2**20:,.0f} of "
            f"{cache.max_bytes / 2**20:,.0f} MiB"
        )
        table.add_row("cached prefixes", usage)
        table.add_row("prefix cache hits", f"{cache.hits:,} of {cache.hits + cache.misses:,}")
        table.add_row("tokens saved by hits", f"{cache.hit_tokens:,}")
    if totals is not None:
        table.add_row("scored since start", f"{totals.items:,} chats, {totals.tokens:,} tokens")
        table.add_row("batches retried", f"{totals.retries:,}")
        errors = ", ".join(f"{n:,} {code}" for code, n in totals.errors.most_common())
        table.add_row("errors", errors or "none")
        if (shape := totals.rewards) is not None:
            low, high = min(shape.quantiles.values()), max(shape.quantiles.values())
            spread = f"{shape.mean:.3f} ± {shape.std:.3f}, 98% in [{low:.3f}, {high:.3f}]"
            table.add_row("recent rewards", spread)
    return table


def _render_outcomes(now: Snapshot) -> Table:
    table = _make_table("samples since start", *OUTCOMES)
    for name, counts in now.outcomes.items():
        table.add_row(name, *(f"{counts[kind]:,}" for kind in OUTCOMES))
    return table


def _render_autoscaling(summary: AutoscalingSummary) -> list[Table]:
    table = _make_table("autoscaling", "")
    table.add_row("target replicas", Text(f"{summary.target} ({summary.reason})"))
    table.add_row("a replica starts in", _format_seconds(summary.start_s))
    table.add_row("GPU-seconds", f"{summary.gpu_s_held:,.0f} held, {summary.gpu_s_used:,.0f} used")
    times = "period", "next burst in", "last step waited", "total waited"
    jobs = _make_table("steps of", *times, "GPU-s held", "GPU-s used")
    for name, job in summary.jobs.items():
        seconds = job.period_s, job.next_burst_s, job.last_waited_s, job.waited_s
        gpu_s = f"{job.gpu_s_held:,.0f}", f"{job.gpu_s_used:,.0f}"
        jobs.add_row(Text(label_job(name)), *map(_format_seconds, seconds), *gpu_s)
    return [table, jobs]


def _format_seconds(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds:,.0f} s"


def _render_rewards(label: str, steps: StepReports) -> Table:
    """Tabulate the reward statistics of the latest step of the training job named `label`.

    If the job reports no step numbers, the table covers its latest minute instead.
    """
    table = _make_table(
        "reward", "mean", "std", "at maximum", "length correlation", "repetition correlation"
    )
    table.title = Text(
        f"latest reward statistics of {label}" if label else "latest reward statistics"
    )
    for name, health in steps[max(steps)].items() if steps else ():
        correlations = [
            "-" if r is None else f"{r:+.2f}" for r in (health.by_length, health.by_repetition)
        ]
        table.add_row(
            LABELS.get(name, name),
            f"{health.mean:.3f}",
            f"{health.std:.3f}",
            f"{health.saturated:.0%}",
            *correlations,
        )
    return table


def _make_table(*names: str) -> Table:
    return Table(*names, box=box.SIMPLE_HEAD, pad_edge=False)
