"""Experiment trackers: TensorBoard and Weights & Biases, through Accelerate."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

from cluster.errors import ConfigError, install_hint

MAX_PROJECT_CHARS = 128
"""Maximum length of a W&B project name."""

Tracker = Literal["tensorboard", "wandb"]


class Trackers:
    """Accelerate's TensorBoard and W&B trackers, which only the main process of a run opens.

    W&B runs offline unless `WANDB_MODE` is set, so nothing leaves the machine by default.

    Args:
        report_to: Names of the trackers.
        folder: The run folder.
        settings: The run's configuration, which is logged once.
        done: The step at which the run resumes. TensorBoard discards entries of later steps.

    Raises:
        ConfigError: If a tracker's package is missing. The message names the extra to install.
    """

    def __init__(
        self,
        report_to: Sequence[Tracker],
        folder: Path,
        settings: Mapping[str, Any],
        done: int = 0,
    ) -> None:
        check_installed(report_to)
        self._trackers = [_create_tracker(name, folder, done) for name in report_to]
        for tracker in self._trackers:
            tracker.start()
            tracker.store_init_configuration(_flatten(settings))

    def __enter__(self) -> Trackers:
        return self

    def __exit__(self, *_: object) -> None:
        for tracker in self._trackers:
            tracker.finish()

    def log(self, row: Mapping[str, Any]) -> None:
        """Send the numeric values of `row` to each tracker, at training step `row["step"]`.

        Nested keys are joined with a slash: `{"a": {"b": 1}}` is logged as `a/b`.
        """
        values = {
            key: value
            for key, value in _flatten(row).items()
            if isinstance(value, int | float) and key != "step"
        }
        for tracker in self._trackers:
            tracker.log(values, step=row["step"])


def check_installed(report_to: Sequence[Tracker]) -> None:
    """Raise ConfigError, naming the extra to install, if a tracker's package is missing."""
    missing = [name for name in report_to if find_spec(name) is None]
    if missing:
        raise ConfigError(
            f"report_to requires the missing package {', '.join(missing)}: "
            f"{install_hint('trackers')}"
        )


def _create_tracker(name: Tracker, folder: Path, done: int) -> Any:
    from accelerate import PartialState
    from accelerate.tracking import TensorBoardTracker, WandBTracker

    PartialState()  # Trackers need it to identify the main process.
    if name == "tensorboard":
        return TensorBoardTracker("tensorboard", folder, purge_step=done + 1)
    mode = os.environ.get("WANDB_MODE", "offline")
    project = re.sub(r"[/\\#?%:]", "_", folder.resolve().name)[:MAX_PROJECT_CHARS]
    return WandBTracker(project, dir=str(folder), mode=mode)


def _flatten(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested mappings by joining keys with `/`, and convert non-scalars to strings."""
    flat: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, Mapping):
            flat |= _flatten(value, f"{prefix}{key}/")
        else:
            plain = isinstance(value, bool | int | float | str)
            flat[prefix + key] = value if plain else str(value)
    return flat
