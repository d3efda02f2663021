"""The result of one check of `reward-cluster doctor`, and how errors become results."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from ray.exceptions import RayError

from cluster.errors import DeadlineExceeded, RewardError
from cluster.serving.ray_session import (
    first_line,
)
from cluster.serving.retry import unwrap_ray_error

State = Literal["ok", "note", "problem"]


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check. `found` describes it, including the remedy for a problem."""

    name: str
    state: State
    found: str


def run_check(name: str, describe: Callable[[], str]) -> Check:
    """Run a check that returns a description. Errors become problems, and timeouts become notes."""
    try:
        return Check(name, "ok", describe())
    except (RewardError, RayError) as error:
        why = unwrap_ray_error(error)
    if isinstance(why, DeadlineExceeded):
        return Check(name, "note", f"slow: {why.message}")
    if isinstance(why, RewardError):
        return Check(name, "problem", str(why))
    return Check(name, "problem", f"{first_line(why)} See Ray's logs")
