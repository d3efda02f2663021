"""Which of the shared GPUs a replica takes: the first group that no other replica holds.

Invariant: at most one process tree of an application uses a GPU. Serve starts a replacement while
the old replica is still stopping, so each GPU has a lock that only the holder's exit releases.
Different applications may share a GPU.
"""

from __future__ import annotations

import asyncio
import logging
import os
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from urllib.parse import quote

import ray

from cluster.engine.device.process_locks import try_lock_until_exit
from cluster.errors import ConfigError
from cluster.runtime.names import STOP_COMMAND
from cluster.runtime.placement import list_nodes, submit_to_node
from cluster.runtime.ray_private import get_gcs_value, get_session_dir, put_gcs_value
from cluster.serving.state.job_workplace import RECORD_VARIABLE

logger = logging.getLogger("ray.serve.reward_cluster")

WAIT_S = 600
REPORT_INTERVAL_S = 60
POLLS_PER_S = 10
REMOVAL_TIMEOUT_S = 10.0


def get_lock_folder() -> Path:
    """Return the folder of this Ray cluster's locks on this node."""
    session = get_session_dir() or tempfile.gettempdir()  # A replica can also run without Ray.
    folder = Path(session) / "reward-cluster-locks"
    folder.mkdir(exist_ok=True)
    return folder


async def claim_group(
    app: str, groups: Sequence[tuple[str, ...]], node: str = ""
) -> tuple[str, ...]:
    """Wait for a free group of GPUs, and hold it until this process exits.

    With `node`, the locks are that node's alone, even if nodes share Ray's folder.

    Raises:
        ConfigError: No group has become free within `WAIT_S` seconds.
    """
    folder = get_lock_folder()
    if RECORD_VARIABLE in os.environ:  # A job's locks are removed with it.
        key = f"locks/{app}/{ray.get_runtime_context().get_node_id()}"
        await asyncio.to_thread(put_gcs_value, key, os.fsencode(folder))
    problem = (
        f"other replicas of application {app!r} still hold replica.shared_gpus. If the running "
        f"service groups its GPUs differently, use {STOP_COMMAND} and deploy again; otherwise "
        f"end the process that hangs, which `fuser -v {folder}/*` lists"
    )
    for poll in range(1, WAIT_S * POLLS_PER_S):
        for group in groups:
            names = (quote(f"{app}.{node}{gpu.lower()}", safe="") for gpu in group)
            if try_lock_until_exit(folder / name for name in names):
                return group
        if poll % (REPORT_INTERVAL_S * POLLS_PER_S) == 0:
            logger.warning("Waiting for a GPU: %s.", problem)
        await asyncio.sleep(1 / POLLS_PER_S)
    raise ConfigError(problem)


def remove_locks(apps: Sequence[str]) -> None:
    """Delete the lock files of deleted applications whose names are never used again."""
    refs = [
        submit_to_node(node["NodeID"], _make_remover(os.fsdecode(folder), app))
        for node in list_nodes()
        for app in apps
        if (folder := get_gcs_value(f"locks/{app}/{node['NodeID']}"))
    ]
    ray.wait(refs, num_returns=len(refs) or 1, timeout=REMOVAL_TIMEOUT_S)


def _make_remover(folder: str, app: str) -> Callable[[], None]:
    def remove() -> None:  # Nested, so that it is pickled by value.
        for path in Path(folder).glob(f"{app}.*"):
            path.unlink(missing_ok=True)

    return remove
