"""Placement: which replica gets the next batch, so that a long prompt is computed once.

A replica that was sent a long prompt is a *home* of that prompt. Later responses go there. While
their homes are full they stay queued, and other replicas take the requests behind them.

Invariant: a request is not left waiting for its home if a replica is idle, if the home does not
respond or is far behind, if its deadline is near, or if a lower priority would overtake it.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping
from functools import cache
from itertools import islice
from math import inf
from typing import Generic

from cluster.serving.batching.affinity import PrefixAffinity
from cluster.serving.batching.prefixes import PrefixKey
from cluster.serving.batching.replica_pool import MAX_BATCHES_PER_REPLICA
from cluster.serving.batching.scheduler import MAX_PASSED, Entry, R, Scheduler

URGENT_BATCHES = 4
"""A deadline is near if a replica could not score this many of the largest batches before it."""
URGENT_S = 120.0
"""The same limit in seconds, until the throughput is known."""


class Placement(Generic[R]):
    """The choice of one batch and its replica.

    Args:
        loads: The batches in flight on each responsive replica. At least one must have capacity.
        tokens_per_s: The throughput of one replica, or 0 if it is unknown.
    """

    def __init__(
        self,
        scheduler: Scheduler[R],
        affinity: PrefixAffinity,
        loads: Mapping[str, int],
        now: float,
        tokens_per_s: float,
    ) -> None:
        self._scheduler = scheduler
        self._affinity = affinity
        self._loads = loads
        self._now = now
        self._tokens_per_s = tokens_per_s
        self._least_load = min(loads.values())
        self._homes: dict[PrefixKey | None, list[str]] = {None: []}

    def take(self) -> tuple[str, list[R]] | None:
        """Remove the next batch and return it with its replica, or None if nothing is to go now."""
        choice = self._choose()
        if choice is None:
            return None
        first, replica = choice

        def waits_for_home(entry: Entry[R]) -> bool:
            homes = self._find_homes(entry)
            is_foreign = bool(homes) and replica not in homes and entry.prompt != first.prompt
            return is_foreign and not self._is_urgent(entry)

        @cache
        def find_min_priority() -> float:
            """Return the priority that a request needs to overtake none that is left waiting."""
            front = islice(self._scheduler.iter_waiting(), MAX_PASSED)
            return max((e.request.priority for e in front if waits_for_home(e)), default=-inf)

        def belongs_elsewhere(entry: Entry[R]) -> bool:
            priority = entry.request.priority
            is_outranked = priority < first.request.priority and priority < find_min_priority()
            return is_outranked or waits_for_home(entry)

        # The responses to one long prompt may exceed the token budget, up to `share` tokens.
        share: int | None = self._count_share(replica) if self._affinity.enabled else 0
        if self._is_near(self._scheduler.find_next_deadline()):
            share = None  # No extra room, because a large batch would delay the urgent request.
        cached = self._affinity.get_prefixes(replica)
        batch = self._scheduler.take(cached, first, belongs_elsewhere, share)
        self._affinity.record(replica, [request.encoding for request in batch])
        return replica, batch

    def _choose(self) -> tuple[Entry[R], str] | None:
        """Return the first request that is not left to wait for its home, and its replica."""
        passed: list[Entry[R]] = []
        backlog = Counter[str]()
        for entry in islice(self._scheduler.iter_waiting(), MAX_PASSED):
            if passed and entry.request.priority < passed[-1].request.priority:
                priority = entry.request.priority
                # Age also orders the queue, so the first request may have a low priority too.
                overtaken = next(each for each in passed if each.request.priority > priority)
                return self._place_anywhere(overtaken)
            homes = self._find_homes(entry)
            if not homes or self._is_urgent(entry):
                return self._place_anywhere(entry)
            if self._is_ready(homes[0], entry):
                return entry, homes[0]
            home = min(homes, key=backlog.__getitem__)
            encoding = entry.request.encoding
            if backlog[home] > self._scheduler.max_group_tokens:
                return self._place_anywhere(entry)
            backlog[home] += encoding.n_tokens - encoding.prompt_len
            passed.append(entry)
        if not passed:
            return None
        has_idle_replica = not self._least_load
        if has_idle_replica or len(passed) == MAX_PASSED:
            return self._place_anywhere(passed[0])
        return None

    def _place_anywhere(self, entry: Entry[R]) -> tuple[Entry[R], str]:
        """Choose a least loaded replica, if possible one with the request's longest prefix."""
        least = [each for each, load in self._loads.items() if load == self._least_load]
        preferred = self._affinity.find_replicas(entry.request.encoding) if len(least) > 1 else ()
        with_prefix = [each for each in least if each in preferred]
        return entry, random.choice(with_prefix or least)

    def _find_homes(self, entry: Entry[R]) -> list[str]:
        """Return the homes of the request's prompt, the least loaded first."""
        prompt = entry.prompt
        if prompt not in self._homes:
            homes = (each for each in self._loads if prompt in self._affinity.get_prefixes(each))
            self._homes[prompt] = sorted(homes, key=self._loads.__getitem__)
        return self._homes[prompt]

    def _is_ready(self, home: str, entry: Entry[R]) -> bool:
        """Return whether `home` has capacity, and no idle replica would finish sooner."""
        if self._loads[home] >= MAX_BATCHES_PER_REPLICA:
            return False
        if self._least_load > 0:
            return True
        # An idle replica would first have to compute the prompt.
        return self._count_running(home) < entry.request.encoding.prompt_len

    def _is_urgent(self, entry: Entry[R]) -> bool:
        return self._is_near(entry.request.deadline)

    def _is_near(self, deadline: float | None) -> bool:
        if deadline is None:
            return False
        rate = self._tokens_per_s
        tokens = URGENT_BATCHES * self._scheduler.max_group_tokens
        margin_s = tokens / rate if rate else URGENT_S
        return deadline - self._now < margin_s

    def _count_running(self, replica: str) -> int:
        return self._affinity.count_recent_tokens(replica, self._loads[replica])

    def _count_share(self, replica: str) -> int:
        """Return the tokens that bring `replica` up to an even share of all unfinished work."""
        total = self._scheduler.queued_tokens + sum(map(self._count_running, self._loads))
        return total // len(self._loads) - self._count_running(replica)
