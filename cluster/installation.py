"""Which of the two distributions is installed: the whole service, or only the client.

Both have the same files, and differ in their dependencies.
"""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version

SERVICE = "reward-cluster"
CLIENT = "reward-cluster-client"
INSTALL_SERVICE_HINT = (
    "install it in an environment of its own, with `pip install .` in a clone of reward-cluster, "
    "and use that environment's `bin/reward-cluster`"
)


def find_version(distribution: str) -> str | None:
    """Return the installed version of `distribution`, or None."""
    try:
        return version(distribution)
    except PackageNotFoundError:
        return None


def is_client_only() -> bool:
    """Return whether this environment has the client, and so not the service's dependencies."""
    return find_version(CLIENT) is not None and find_version(SERVICE) is None
