"""The free memory of the host, within the limits of this process's cgroups."""

from __future__ import annotations

import os
from pathlib import Path

CGROUP_ROOT = Path("/sys/fs/cgroup")
PROCESS_CGROUPS = Path("/proc/self/cgroup")
UNLIMITED = 2**63


def read_free_host_bytes(spare_share: float = 0.0) -> int:
    """Return the free host memory, less `spare_share` of the host's total or the cgroup's limit."""
    spare = int(spare_share * os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    return min(_read_available_bytes() - spare, _read_cgroup_headroom(spare_share))


def _read_available_bytes() -> int:
    for line in Path("/proc/meminfo").read_text().splitlines():
        if line.startswith("MemAvailable:"):
            return int(line.split()[1]) * 1024
    return UNLIMITED


def _read_cgroup_headroom(spare_share: float) -> int:
    """Return the memory that the tightest cgroup limit leaves, as in a container or a Slurm job."""
    try:
        entries = [line.split(":", 2) for line in PROCESS_CGROUPS.read_text().splitlines()]
    except OSError:
        return UNLIMITED
    remaining = [UNLIMITED]
    for _, controllers, path in entries:
        is_v2 = not controllers
        own = Path(path.lstrip("/"))
        if is_v2 or "memory" in controllers.split(","):
            root = CGROUP_ROOT if is_v2 else CGROUP_ROOT / "memory"
            remaining += (
                _read_group_headroom(root / group, is_v2, spare_share)
                for group in (own, *own.parents)
            )
    return min(remaining)


def _read_group_headroom(group: Path, is_v2: bool, spare_share: float) -> int:
    """Return the bytes left under a cgroup's limit. Reclaimable page cache counts as free."""
    names = ("max", "current") if is_v2 else ("limit_in_bytes", "usage_in_bytes")
    try:
        limit, used = (int((group / f"memory.{name}").read_text()) for name in names)
        stat = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
    except (OSError, ValueError):  # The group is not mounted here, or its limit is "max".
        return UNLIMITED
    prefix = "" if is_v2 else "total_"
    page_cache = sum(int(stat.get(f"{prefix}{kind}_file", 0)) for kind in ("active", "inactive"))
    return limit - int(spare_share * limit) - used + page_cache
