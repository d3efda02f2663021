"""Which of the shared GPUs a replica takes: the first group that no other replica holds.

Invariant: at most one process tree of an application uses a GPU. Serve starts a replacement while
the old replica is still stopping, so each GPU has a lock that only the holder's exit releases.
Different applications may share a GPU.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import quote

from cluster.engine.process_locks import try_lock_until_exit
from cluster.errors import ConfigError
from cluster.serving.runtime.ray_private import get_session_dir

logger = logging.getLogger("ray.serve.reward_cluster")

WAIT_S, REPORT_INTERVAL_S, POLLS_PER_S = 600, 60, 10


def get_lock_folder() -> Path:
    """Return the folder of this Ray cluster's locks on this node."""
    session = get_session_dir()
    assert session is not None, "a replica runs on a Ray node"
    folder = Path(session) / "reward-cluster-locks"
    folder.mkdir(exist_ok=True)
    return folder


async def claim_group(app: str, groups: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    """Wait for a free group of GPUs, and hold it until this process exits.

    Raises:
        ConfigError: No group has become free within `WAIT_S` seconds.
    """
    folder = get_lock_folder()
    problem = (
        f"other replicas of application {app!r} still hold replica.shared_gpus. If the running "
        "service groups its GPUs differently, run `serve shutdown` and deploy again; otherwise "
        f"end the process that hangs, which `fuser -v {folder}/*` lists"
    )
    for poll in range(1, WAIT_S * POLLS_PER_S):
        for group in groups:
            names = (f"{quote(app, safe='')}.{gpu.lower()}" for gpu in group)
            if try_lock_until_exit(folder / name for name in names):
                return group
        if poll % (REPORT_INTERVAL_S * POLLS_PER_S) == 0:
            logger.warning("Waiting for a GPU: %s.", problem)
        await asyncio.sleep(1 / POLLS_PER_S)
    raise ConfigError(problem)
