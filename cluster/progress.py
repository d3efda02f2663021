"""Progress reporting: log lines for the phases of a load, and a heartbeat for forward passes."""

from __future__ import annotations

import logging

log = logging.getLogger(__name__)


def format_bytes(n_bytes: float) -> str:
    mib = n_bytes / 2**20
    return f"{mib:.1f} MiB" if mib < 1024 else f"{mib / 1024:.1f} GiB"


class Heartbeat:
    """Counts executed layers, so that another thread can tell a slow forward pass from a hang."""

    count = 0

    def beat(self) -> None:
        self.count += 1


heartbeat = Heartbeat()
