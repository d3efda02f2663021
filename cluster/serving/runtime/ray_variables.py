"""The variables that tune a private Ray. A Ray that a reward function starts must not get them."""

from __future__ import annotations

import os

NAMES_VARIABLE = "REWARD_CLUSTER_RAY_DEFAULTS"


def set_ray_default(name: str, value: str) -> None:
    """Set a variable for the Ray that this process starts, unless the user has set it."""
    if name in os.environ:
        return
    os.environ[name] = value
    names = os.environ.get(NAMES_VARIABLE, "").split()
    os.environ[NAMES_VARIABLE] = " ".join([*names, name])


def drop_ray_defaults() -> None:
    """Remove the variables of `set_ray_default` from this worker, in which Ray has read them."""
    for name in os.environ.pop(NAMES_VARIABLE, "").split():
        os.environ.pop(name, None)
