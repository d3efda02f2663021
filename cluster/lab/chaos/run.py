"""A chaos run: concurrent callers check every result while faults are injected.

With `--min-faults 3 --seed 5968`, all three faults hit a service that has scaled to zero.
"""

from __future__ import annotations

import functools
import itertools
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from cluster.lab.chaos.apps import BYSTANDER_APP, TARGET_APP, ChaosApps, start_apps
from cluster.lab.chaos.callers import CALL_TIMEOUT_S, ChaosClient
from cluster.lab.chaos.checkpoints import HAS_PEFT
from cluster.lab.chaos.faults import FaultInjector
from cluster.lab.chaos.ledger import Ledger
from cluster.lab.chaos.processes import MemoryMonitor
from cluster.serving.status.status import snapshot
from cluster.types import Conversation, Message

N_CALLERS = 4
SAMPLE_INTERVAL_S = 1.0
LOG_INTERVAL_S = 30.0
DRAIN_TIMEOUT_S = 120.0
WORDS = ("why", "how", "the", "sea", "bread", "red", "small", "runs", "light", "seven", "never")


@dataclass(frozen=True)
class Outcome:
    """The result of a fault injection run: any lost or wrong rewards, the faults, and memory use.

    `seconds` is the time during which faults were injected.
    """

    seconds: float
    ledger: Ledger
    faults: FaultInjector
    memory: MemoryMonitor


def run_chaos(
    minutes: float,
    seed: int,
    log: Callable[[str], None],
    min_faults: int = 0,
    min_rewards: int = 0,
    recording: Path | None = None,
) -> Outcome:
    """Inject faults into a local service under load, and check every result that it returns.

    The returned `Outcome.ledger` lists the violations, such as lost or wrong rewards. The run lasts
    `minutes`. Unless it has found a violation, it then continues until it has injected `min_faults`
    faults and checked `min_rewards` composite rewards (weighted sums of several rewards).
    Samples are recorded in the folder `recording`, or else in a temporary one.
    """
    log("Computing the expected rewards offline and starting two Serve apps.")
    if not HAS_PEFT:
        log("peft is not installed, so the composite reward has no adapter component.")
    with start_apps(generate_conversations(seed), recording) as apps:
        ledger = Ledger(apps.expected)

        def is_done(seconds: float, n_faults: int) -> bool:
            enough = n_faults >= min_faults and ledger.n_composite >= min_rewards
            return seconds >= 60 * minutes and (enough or ledger.n_violations > 0)

        return _soak(apps, ledger, is_done, seed, log)


def generate_conversations(
    seed: int, n_prompts: int = 60, n_responses: int = 8
) -> list[Conversation]:
    """Return short random conversations, with `n_responses` responses to each prompt."""
    rng = random.Random(seed)

    def words(n: int) -> str:
        return " ".join(rng.choices(WORDS, k=n))

    prompts = [words(rng.randint(3, 30)) for _ in range(n_prompts)]
    return [
        [Message(role="user", content=prompt), Message(role="assistant", content=words(size))]
        for prompt, size in itertools.product(prompts, (3 * i + 2 for i in range(n_responses)))
    ]


def _soak(
    apps: ChaosApps,
    ledger: Ledger,
    is_done: Callable[[float, int], bool],
    seed: int,
    log: Callable[[str], None],
) -> Outcome:
    stop = threading.Event()
    faults = FaultInjector(apps, ledger, seed)
    memory = MemoryMonitor([TARGET_APP, BYSTANDER_APP])
    callers = [ChaosClient(apps, ledger, seed + 1 + i) for i in range(N_CALLERS)]
    tasks = [functools.partial(_call_until_stopped, each, apps) for each in callers] + [faults.run]
    threads = [
        threading.Thread(target=_run_guarded, args=(work, stop, ledger), daemon=True)
        for work in tasks
    ]
    started = time.monotonic()
    next_log = LOG_INTERVAL_S
    for thread in threads:
        thread.start()
    while not is_done(seconds := time.monotonic() - started, faults.done.total()):
        memory.sample()
        time.sleep(SAMPLE_INTERVAL_S)
        if seconds >= next_log:
            next_log += LOG_INTERVAL_S
            log(
                f"{seconds:.0f} s: {sum(faults.done.values())} faults injected, "
                f"{sum(row.received for row in ledger.rows.values()):,} results checked, "
                f"{ledger.n_violations} violations"
            )
    stop.set()
    log("Fault injection has ended. Waiting for the calls in flight.")
    end = time.monotonic() + 2 * CALL_TIMEOUT_S
    for thread in threads:
        thread.join(max(0.0, end - time.monotonic()))
        if thread.is_alive():
            ledger.record_violation(
                "a caller or fault injection thread was still blocked after the run"
            )
    ledger.close()
    _check_drained(ledger)
    for leak in memory.describe_leaks():
        ledger.record_violation(leak)
    return Outcome(seconds, ledger, faults, memory)


def _run_guarded(
    work: Callable[[threading.Event], None], stop: threading.Event, ledger: Ledger
) -> None:
    """Run `work`, and record its failure as a violation, so that a dead thread is noticed."""
    try:
        work(stop)
    except Exception as error:
        ledger.record_violation(f"the test harness failed: {type(error).__name__}: {error}")
        raise


def _call_until_stopped(callers: ChaosClient, apps: ChaosApps, stop: threading.Event) -> None:
    while not stop.is_set():
        if apps.traffic.wait(SAMPLE_INTERVAL_S):
            callers.call_at_random()


def _check_drained(ledger: Ledger) -> None:
    """Check that both apps are running and that their queues are empty."""
    for app in (TARGET_APP, BYSTANDER_APP):
        end = time.monotonic() + DRAIN_TIMEOUT_S
        while True:
            state = snapshot(app)
            queue = state.queue
            if queue is not None and state.status == "RUNNING":
                left = (queue.queued_items, queue.queued_tokens, queue.running_tokens)
                if left == (0, 0, 0):
                    break
            if time.monotonic() > end:
                ledger.record_violation(
                    f"app {app!r} must be running with an empty queue after the run, but its "
                    f"status is {state.status} ({state.message}) and its queue is {queue}"
                )
                break
            time.sleep(0.5)
