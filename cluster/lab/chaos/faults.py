"""The faults of a chaos run: dead, frozen and damaged processes, updates, sleep, scaling, load.

A run has two Serve apps (see `apps`). The faults hit the app under test, and the processes that it
shares with the other app: the client actors, Serve's proxy and Serve's controller.
"""

from __future__ import annotations

import math
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import ray

from cluster.lab.chaos.apps import TARGET_APP, ChaosApps
from cluster.lab.chaos.callers import ChaosClient
from cluster.lab.chaos.damage import damage_replica, find_replicas, scale_weight
from cluster.lab.chaos.ledger import Ledger
from cluster.lab.chaos.processes import find_pids, send_signal

PAUSE_S = (1.0, 4.0)
"""Shortest and longest pause between two faults, in seconds."""
FREEZE_S = (2.0, 6.0)
"""Shortest and longest time that a process stays frozen, in seconds."""
TARGET_ROLES = ("Replica", "Batcher", "Client", "Ingress", "Rewards", "Controller", "Proxy")
KINDS = (
    *(f"kill {role}" for role in TARGET_ROLES),
    *(f"freeze {role}" for role in TARGET_ROLES),
    "kill every Replica",
    "rolling update",
    "rolling update",
    "flood",
    "kill Worker",
    "NaN in Replica",
    "damage sleeping Replica",
    *["weight update"] * 4,
    "weight update and kill Replica",
    "asleep: weight update",
    "asleep: kill Replica",
    "asleep: kill every Replica",
    "asleep: kill Batcher",
    "zero: weight update",
    "zero: rolling update",
    "zero: kill Batcher",
    "zero: kill Controller",
)
"""The faults to inject, in a new random order on each pass through the list. A fault that is listed
several times occurs more often. The prefix `asleep:` means that the fault is injected while the app
is in sleep mode. With `zero:`, the app first scales to zero replicas. Weights then change while
none runs, and a process is killed while calls wait for the first one."""


class FaultInjector:
    """Injects faults one at a time, going through `KINDS` repeatedly in random order.

    Attributes:
        done: The number of injected faults, by kind.
    """

    def __init__(self, apps: ChaosApps, ledger: Ledger, seed: int) -> None:
        self.done: Counter[str] = Counter()
        self._apps = apps
        self._ledger = ledger
        self._rng = random.Random(seed)
        self._client = ChaosClient(apps, ledger, seed)
        self._remaining_kinds: list[str] = []
        self._floods: list[threading.Thread] = []

    def run(self, stop: threading.Event) -> None:
        """Inject faults until `stop` is set, then wait for the overload calls to finish."""
        while not stop.wait(self._rng.uniform(*PAUSE_S)):
            if not self._remaining_kinds:
                self._remaining_kinds = self._rng.sample(KINDS, len(KINDS))
            kind = self._remaining_kinds.pop()
            if self._inject(kind):
                self.done[kind] += 1
        for flood in self._floods:
            flood.join()

    def _inject(self, kind: str) -> bool:
        """Inject one fault, and return False if there was no process to inject it into."""
        if kind.startswith("asleep: "):
            with self._apps.asleep(1 if "update" in kind else self._rng.choice((1, 2))):
                injected = self._inject(kind.removeprefix("asleep: "))
                time.sleep(self._rng.uniform(*PAUSE_S))
            return injected
        if kind.startswith("zero: "):
            with self._apps.on_demand():
                return self._inject_at_zero(kind.removeprefix("zero: "))
        if kind == "weight update":
            self._apps.update_weights()
            return True
        if kind == "weight update and kill Replica":
            with ThreadPoolExecutor(1) as pool:
                updating = pool.submit(self._apps.update_weights)
                time.sleep(self._rng.uniform(0.0, 0.3))
                injected = self._inject("kill Replica")
                updating.result()
            return injected
        if kind == "rolling update":
            return self._run_rolling_update()
        if kind == "NaN in Replica":
            return self._damage_replica(math.nan, is_asleep=False)
        if kind == "damage sleeping Replica":
            return self._damage_replica(-1.0, is_asleep=True)
        if kind == "flood":
            self._floods.append(threading.Thread(target=self._client.flood))
            self._floods[-1].start()
            return True
        action, *_, role = kind.split()
        victims = find_pids(role, TARGET_APP)
        if not victims:
            return False
        if "every" in kind:
            return sum(send_signal(pid, signal.SIGKILL) for pid in victims) > 0
        victim = self._rng.choice(victims)
        return send_signal(victim, signal.SIGKILL) if action == "kill" else self._freeze(victim)

    def _inject_at_zero(self, kind: str) -> bool:
        is_kill = kind.startswith("kill")
        self._scale_to_zero()
        if not is_kill:
            self._inject(kind)
            self._scale_to_zero()
        self._apps.traffic.set()
        with ThreadPoolExecutor(1) as pool:
            scoring = pool.submit(self._client.score)
            time.sleep(self._rng.uniform(0.0, PAUSE_S[1]))
            injected = not is_kill or self._inject(kind)
            scoring.result()
        return injected

    def _scale_to_zero(self) -> None:
        if not self._apps.scale_to_zero():
            self._ledger.record_violation("an idle app did not reach zero replicas in time")

    def _damage_replica(self, factor: float, is_asleep: bool) -> bool:
        """Multiply a weight of one replica by `factor`, and wait until the service finds that."""
        if not self._apps.wait_for_replicas():
            return False
        replica_id, actor = self._rng.choice(sorted(find_replicas(TARGET_APP).items()))
        with self._apps.asleep(1) if is_asleep else nullcontext():
            if not damage_replica(actor, scale_weight, factor):
                return False
        if not self._apps.wait_for_fault(replica_id):
            self._ledger.record_violation("a replica with damaged weights was not found in time")
        ray.kill(actor)  # A long run would otherwise spend most of its time in the backoff.
        return True

    def _freeze(self, victim: int) -> bool:
        if not send_signal(victim, signal.SIGSTOP):
            return False
        try:
            time.sleep(self._rng.uniform(*FREEZE_S))
        finally:
            send_signal(victim, signal.SIGCONT)
        return True

    def _run_rolling_update(self) -> bool:
        if not self._apps.run_rolling_update():
            self._ledger.record_violation("a rolling update did not reach every replica in time")
        return True
