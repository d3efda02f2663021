"""Decides whether a trainer's processes exchange their slices of a batch.

A collective would block a process that calls a hook alone, as in an evaluation on rank 0. The
processes therefore meet in the key-value store of `torch.distributed`, which they can leave again.
"""

from __future__ import annotations

import json
import time
from typing import Any

from cluster.errors import DeadlineExceeded

GRACE_S = 5.0
"""How long a process that needs no exchange waits to learn whether another one does. Once one
has waited in vain, none waits until all have met again."""
POLL_INTERVAL_S = 0.01
_KEY = "reward_cluster/groups"
_ABSENT = "absent"
_LEFT = "left"
_FAILED = "failed"


def agree_to_exchange(dist: Any, n_samples: int | None, group_size: int) -> bool:
    """Return True once all processes are here and a group is split, or False to go on alone.

    Args:
        dist: The module `torch.distributed`, initialized.
        n_samples: The size of this process's slice, or None if the process has failed.
        group_size: The size of a group.

    Raises:
        DeadlineExceeded: This slice has part of a group, and the process group's timeout passed.
    """
    try:
        store = dist.distributed_c10d._get_default_store()
    except (AttributeError, ValueError):  # The function is private. An exchange is never wrong.
        return True
    rank = dist.get_rank()
    own = _FAILED if n_samples is None else n_samples % group_size
    empty = [_ABSENT] * dist.get_world_size()
    seen = store.compare_set(_KEY, "", json.dumps([0, False, empty])).decode()
    start = time.monotonic()
    own_round = None
    while True:
        # Each process has an entry: a state, or the number of its samples beyond whole groups.
        current, exchanged, entries = json.loads(seen)
        if own_round not in (None, current):
            return bool(exchanged)
        waited = time.monotonic() - start
        is_late = waited > store.timeout.total_seconds()
        had_left = _LEFT in entries
        entries[rank] = own
        is_needed = any(map(_is_split, entries))
        is_apart = _is_separate_call(entries, group_size)
        outcome = None
        if _ABSENT not in entries and _LEFT not in entries and not is_apart:
            state = [current + 1, is_needed, empty]
            outcome = is_needed
        else:
            is_alone = not is_needed and (had_left or waited > GRACE_S)
            if is_late or is_alone or (is_apart and own == 0):
                entries[rank] = _LEFT
                outcome = False
            state = [current, exchanged, entries]
        wanted = json.dumps(state)
        if outcome is None and wanted == seen:
            time.sleep(POLL_INTERVAL_S)
        seen = store.compare_set(_KEY, seen, wanted).decode()
        if seen != wanted:
            continue
        if outcome is None:
            own_round = current
        elif outcome or not _is_split(own):
            return outcome
        else:
            missing = [i for i, entry in enumerate(entries) if entry in (_ABSENT, _LEFT)]
            raise DeadlineExceeded(
                f"process {rank} has part of a group, but waited {waited:.0f} s in vain for the "
                f"processes {[i for i in missing if i != rank]}; call the reward function in all "
                "processes with slices of equal size, or give each process whole groups"
            )


def _is_split(entry: int | str) -> bool:
    return isinstance(entry, int) and entry > 0


def _is_separate_call(entries: list[Any], group_size: int) -> bool:
    """Return whether one process has whole groups while the others lack its part of their batch."""
    is_complete = all(isinstance(entry, int) for entry in entries)
    return is_complete and entries.count(0) == 1 and sum(entries) % group_size != 0
