"""The checks of `reward-cluster doctor`, for a machine, a model or a running service."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from shlex import quote

from cluster.config import EngineConfig
from cluster.doctor.check import Check
from cluster.doctor.machine import machine_checks
from cluster.doctor.model import model_checks
from cluster.doctor.service import app_checks, scoring_check, snapshot_checks, url_checks
from cluster.engine.checkpoint import EMBEDDED

__all__ = [
    "Check",
    "app_checks",
    "examine",
    "kind",
    "machine_checks",
    "model_checks",
    "next_line",
    "scoring_check",
    "snapshot_checks",
    "url_checks",
]

_HOST_AND_PORT = re.compile(r"[^/\s]+:\d+")


def kind(target: str) -> str:
    """Classify `target` as `url`, `model` or `app`.

    A URL contains `://` or is host:port. A model is built in, a folder, or owner/name.
    """
    if "://" in target or _HOST_AND_PORT.fullmatch(target):
        return "url"
    if target in EMBEDDED or "/" in target or Path(target).is_dir():
        return "model"
    return "app"


def examine(target: str, config: EngineConfig, key: str | None = None) -> Iterator[Check]:
    """Run the checks for `target`, yielding each result. `config` applies if it is a model."""
    what = kind(target)
    if what == "url":
        yield from url_checks(target, key)
    elif what == "app":
        yield from app_checks(target)
    else:
        yield from machine_checks()
        yield from model_checks(config)


def next_line(target: str, failed: bool) -> str:
    """Return the suggested next command, or "" after a failure, whose message has the remedy."""
    if failed:
        return ""
    return {
        "url": f"HttpClient({target!r}).score(chats), or REWARD_CLUSTER_URL={target} for a trainer",
        "app": f"connect({target!r}), or REWARD_CLUSTER_APP={target} for a trainer",
        "model": f"reward-cluster verify --model {quote(target)}",
    }[kind(target)]
