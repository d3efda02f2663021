"""Whether this process is connected to Ray, found without importing Ray or waiting for it."""

from __future__ import annotations

import sys
from typing import Any


def get_connected_ray() -> Any:
    """Return the module `ray` if this process is connected to a cluster, or else None."""
    ray: Any = sys.modules.get("ray")
    # A module is in `sys.modules` before the thread that imports it has defined its names.
    if ray is None or getattr(ray.__spec__, "_initializing", False):
        return None
    return ray if ray.is_initialized() else None
