"""The check that a training run's output folder holds no input and no model of anyone else."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from cluster.data.files.outputs import Source, check_outputs
from cluster.errors import ConfigError
from cluster.offline.manifest import NAME
from cluster.offline.runs import Checkpoints

CHECKPOINTS = "checkpoints"


def check_run_folder(
    folder: Path,
    sources: Sequence[Source],
    *,
    is_own: bool,
    files: Sequence[str] = (),
    models: Sequence[Path] = (),
) -> None:
    """Raise ConfigError if a run would replace an input, or a model that it did not write.

    Args:
        folder: The run's output folder.
        sources: The run's datasets.
        is_own: Whether the same command has begun a run in `folder`.
        files: What the run writes there, besides its manifest, log and invalid rows.
        models: The existing model files and checkpoints that the run would replace or delete.
    """
    if models and not is_own:
        raise ConfigError(
            f"{folder} holds a model that this command did not write ({models[0]}), and the run "
            "would destroy it; choose another output folder (`out`), or move that model"
        )
    if is_own:  # A folder of data may contain the run, whose own logs are then no loss.
        sources = [source for source in sources if source and os.path.isfile(source)]
    names = [NAME, "log.jsonl", "rejects.jsonl", *files]
    check_outputs([folder / name for name in names], sources)


def list_checkpoints(folder: Path) -> list[Path]:
    """Return the checkpoints that a run in `folder` would resume from, and later delete."""
    checkpoints = Checkpoints(folder / CHECKPOINTS, None)
    return [checkpoints.path(step) for step in checkpoints.steps()]
