"""Run manifests, which record a run's inputs and check them when the run resumes."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import MISSING, Field, asdict, fields, is_dataclass
from pathlib import Path
from typing import Any

from cluster import __version__
from cluster.checkpoint.revisions import LOCAL_REVISION_PREFIX
from cluster.data.files.input_files import InputDigest
from cluster.data.files.jsonl import atomic_writer
from cluster.data.files.manifest_migration import HAS_ADAPTER_REVISIONS, migrate
from cluster.errors import ConfigError

NAME = "made_from.json"
"""The file name of the manifest, which keeps a run from resuming with different inputs."""
FORMAT_VERSION = 1
"""Version of the layout of a run folder. It increases when an earlier release could misread the
folder. A manifest without `format_version` has version 1."""
MUTABLE_ENGINE_KEYS = tuple(
    f"engine.{key}"
    for key in (
        "model",
        "revision",
        "adapters",
        "token_budget",
        "prompt_cache_mib",
        "gpu_memory_utilization",
        "max_memory_gib",
        "cuda_graph_rows",
        "verify_at_start",
    )
)
"""The engine settings that may differ when a run is resumed.

Some affect only speed and memory. The others select the model. A change of model is still detected,
because the model name and revision that scores report are checked separately.
"""
_FINISHED = "finished_step"
_INPUTS = {
    "data": "dataset",
    "prompts_digest": "prompts",
    "data.0": "prompts",
    "data.1": "evaluation prompts",
}
"""Readable names for error messages, by manifest key. Each key holds a hash of input data."""


def claim(
    folder: Path,
    made_from: Mapping[str, Any],
    *,
    settings: Any = None,
    free: Collection[str] = (),
    instead: str = "choose another output folder",
) -> None:
    """Record a run's inputs in its folder, and refuse to resume a run that had other inputs.

    The record is the manifest, made_from.json. Only keys that the stored manifest has are compared,
    so a later release can resume the run. A setting that was added since counts as its default, a
    renamed one is looked up by its old name, and a removed one is ignored, as is the package
    version. A model's name may change if its revision is a hash of its files.

    Args:
        folder: The run folder.
        made_from: Configs, input digests and JSON values that the results depend on, by name.
        settings: A config whose fields are stored as top-level keys of the manifest.
        free: Keys that may change on resume. `a.b` names a key within a section.
        instead: The advice that ends the error message, for a user who does not want to resume.

    Raises:
        ConfigError: If the folder holds a different run. The message lists the differences.
    """
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / NAME
    if path.exists():
        manifest = read_manifest(folder)
        untagged = _remove_tags(made_from, manifest["unrecorded_tags"])
        remaining = dict(_find_differences(manifest, untagged))
        other = [each for each in _find_differences(manifest, made_from) if each[0] in remaining]
        if settings is not None:
            other += _find_differences(manifest, settings)
        free = [*free, *manifest["unchosen"]]
        changed = [
            how for key, how in other if not any(f"{key}.".startswith(f"{f}.") for f in free)
        ]
        if changed:
            raise ConfigError(
                f"{folder} holds a run with another {', '.join(changed)}, so this command cannot "
                f"continue it; restore the original settings and data to resume it, or {instead}"
            )
    config = {} if settings is None else asdict(settings)
    done = {_FINISHED: finished(folder)}
    versions = {"version": __version__, "format_version": FORMAT_VERSION}
    marks = {HAS_ADAPTER_REVISIONS: True}
    _write(path, {**versions, **config, **made_from, **done, **marks})


def read_manifest(folder: Path) -> dict[str, Any]:
    """Return the manifest of the run in `folder`, after `migrate`, or {} if no run began there.

    Raises:
        ConfigError: If a later release wrote the folder in a newer format.
    """
    path = folder / NAME
    if not path.exists():
        return {}
    manifest = json.loads(path.read_text())
    if manifest.get("format_version", 1) > FORMAT_VERSION:
        raise ConfigError(
            f"{folder} was written by reward-cluster {manifest.get('version')} in format version "
            f"{manifest['format_version']}, but {__version__} reads versions up to "
            f"{FORMAT_VERSION}; upgrade reward-cluster to resume the run"
        )
    return migrate(manifest)


def read_first_version(folder: Path, current: int) -> int:
    """Return the scoring version that the run in `folder` began with, or `current` if it is new."""
    return int(read_manifest(folder).get("scoring_version", current))


def is_commit(revision: str) -> bool:
    """Return whether `revision` is a full Hub commit hash."""
    return re.fullmatch("[0-9a-f]{40}", revision) is not None


def _remove_tags(value: Any, patterns: Collection[str]) -> Any:
    """Remove each match of `patterns` from every string nested in `value`."""
    if isinstance(value, dict):
        return {key: _remove_tags(child, patterns) for key, child in value.items()}
    if isinstance(value, list):
        return [_remove_tags(child, patterns) for child in value]
    return re.sub("|".join(patterns), "", value) if isinstance(value, str) else value


def _was_unresolved(key: str, stored: Any, now: Any) -> bool:
    """Return whether two model revisions differ only in that `stored` lacks a commit hash.

    It then has "unknown" or a branch name, which says nothing about the commit that the run used.
    """
    if not (key.endswith(".revision") or key in ("start", "policy.1")):
        return False
    old_parts = str(stored).split("+")
    new_parts = str(now).split("+")
    return len(old_parts) == len(new_parts) and all(
        old == new
        or (is_commit(new) and not is_commit(old) and not old.startswith(LOCAL_REVISION_PREFIX))
        for old, new in zip(old_parts, new_parts, strict=True)
    )


def finished(folder: Path) -> int:
    """Return the step at which training in `folder` last completed, or 0 if it never did."""
    return int(read_manifest(folder).get(_FINISHED, 0))


def finish(folder: Path, step: int) -> None:
    """Record in the manifest of `folder` that training is complete, after `step` steps."""
    path = folder / NAME
    _write(path, json.loads(path.read_text()) | {_FINISHED: step})


def _write(path: Path, recorded: Mapping[str, Any]) -> None:
    with atomic_writer(path) as out:
        out.write(json.dumps(recorded, indent=1, sort_keys=True, default=asdict) + "\n")


def _find_differences(
    stored: Any, now: Any, key: str = "", exact: bool = False
) -> Iterator[tuple[str, str]]:
    """Yield (key, description) for each value that differs between `stored` and `now`.

    `stored` comes from the manifest of the run to resume. By default, two mappings are compared
    only on the keys that both have. With `exact`, a missing or extra key is a difference too. That
    is needed for settings that are mappings, where adding a key changes the result.
    """
    inside = f"{key}." if key else ""
    if isinstance(now, InputDigest):
        if not now.same_as(stored):
            by_content = "its content differs"
            by_stamps = "its path, size or modification time differs, by which the run knows it"
            yield key, f"{key} ({by_content if isinstance(stored, Mapping) else by_stamps})"
    elif is_dataclass(now) and isinstance(stored, Mapping):
        old_names = {new: old for old, new in getattr(now, "renamed", {}).items()}
        for field in fields(now):
            old = stored.get(old_names.get(field.name, ""), _default(field))
            known = stored.get(field.name, old)
            if known is not MISSING:
                yield from _find_differences(
                    known, getattr(now, field.name), inside + field.name, True
                )
    elif isinstance(now, list | tuple) and isinstance(stored, list) and len(now) == len(stored):
        # In a (model name, revision) pair, the name may change if the revision hashes local files.
        skip_name = len(now) == 2 and str(now[1]).startswith(LOCAL_REVISION_PREFIX)
        for i in range(skip_name, len(now)):
            yield from _find_differences(stored[i], now[i], f"{inside}{i}", exact)
    elif isinstance(now, Mapping) and isinstance(stored, Mapping) and not exact:
        skip_name = str(now.get("revision")).startswith(LOCAL_REVISION_PREFIX)
        for name in sorted((now.keys() & stored.keys()) - ({"model"} if skip_name else set())):
            yield from _find_differences(stored[name], now[name], inside + name)
    else:
        before = _round_trip_json(stored)
        after = _round_trip_json(now)
        if before == after or _was_unresolved(key, before, after):
            return
        digests = re.fullmatch("[0-9a-f]{16}", str(before)) is not None
        how = (
            "its content differs" if digests else f"{_abbreviate(before)}, now {_abbreviate(after)}"
        )
        name = re.sub(r"^service_v\d+\.(\w+)", r"\1 in the service", _INPUTS.get(key, key))
        name = re.sub(r"^function_code\.(\w+)", r"version of the reward function '\1'", name)
        yield key, f"{name} ({how})"


def _default(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()


def _round_trip_json(value: Any) -> Any:
    """Return `value` as it would be read back from JSON."""
    return json.loads(json.dumps(value, default=asdict))


def _abbreviate(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 60 else f"{text[:57]}..."
