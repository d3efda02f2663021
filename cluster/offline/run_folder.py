"""The check that a run's output folder holds no input, model or run of anyone else."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from cluster.data.files.outputs import Source, check_outputs
from cluster.errors import ConfigError
from cluster.offline.manifest import NAME, finished, read_manifest
from cluster.offline.runs import Checkpoints

CHECKPOINTS = "checkpoints"
_MANIFEST_KEYS = {
    "train": "pairs",
    "preset": "preset",
    "ppo": "prompts_digest",
    "evaluate": "suite",
}
"""For each command, a key that only its manifest has."""
_LOOPS = ("raft", "dpo")
"""The commands whose manifest is in a subfolder of their name."""


def check_command(folder: Path, command: str) -> bool:
    """Return whether `command` has begun a run in `folder`.

    Raises:
        ConfigError: If it would replace the manifest or the log of another command's run.
    """
    manifest = read_manifest(folder)
    found = {name for name, key in _MANIFEST_KEYS.items() if key in manifest}
    found.update(name for name in _LOOPS if "stages" in read_manifest(folder / name))
    if "evaluate" in found and finished(folder):  # It has replaced a finished run's manifest.
        found.add("ppo" if (folder / "policy").exists() else "train")
    if command in found:
        return True
    for other in sorted(found):
        if _share_files(command, other):
            name = "train --preset" if other == "preset" else other
            raise ConfigError(
                f"{folder} holds a run of `{name}`, whose records this command would replace; "
                "choose another output folder (`out`), such as a subfolder"
            )
    return False


def _share_files(*commands: str) -> bool:
    return "evaluate" not in commands or set(commands).isdisjoint(_LOOPS)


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
