"""The usable cores, by which reservations and thread pools are sized.

`os.cpu_count` counts the host's cores, of which a container or a batch job may get only a few.
"""

from __future__ import annotations

import math
import os
from pathlib import Path

CGROUP_ROOT = Path("/sys/fs/cgroup")
PROCESS_CGROUPS = Path("/proc/self/cgroup")


def count_cores() -> int:
    """Return the cores that this process may use, by its affinity and its cgroups' quotas."""
    n_cores = min(len(os.sched_getaffinity(0)), _read_cgroup_quota())
    return max(1, int(n_cores))


def _read_cgroup_quota() -> float:
    """Return the tightest CPU quota in cores, as in a container."""
    try:
        entries = [line.split(":", 2) for line in PROCESS_CGROUPS.read_text().splitlines()]
    except OSError:
        return math.inf
    quotas = [math.inf]
    for _, controllers, path in entries:
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            if not controllers:
                quotas.append(_read_quota(CGROUP_ROOT / group, "cpu.max"))
            elif "cpu" in controllers.split(","):
                folder = CGROUP_ROOT / "cpu" / group
                quotas.append(_read_quota(folder, "cpu.cfs_quota_us", "cpu.cfs_period_us"))
    return min(quotas)


def _read_quota(group: Path, *names: str) -> float:
    try:
        text = " ".join((group / name).read_text() for name in names)
        quota, period = map(int, text.split())
    except (OSError, ValueError):  # The group is not mounted here, or its quota is "max".
        return math.inf
    return quota / period if quota > 0 else math.inf
