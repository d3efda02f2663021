"""Provenance of scored files: which model and version of the scoring code produced their rewards.

This is recorded in a hidden file next to the data file, so the rows need no extra columns and globs
do not pick the record up. The record holds a hash of the data, and is ignored if the data changes.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from cluster.data.files.input_files import find_input, short_digest
from cluster.data.files.jsonl import STDIO, write_json
from cluster.errors import InvalidInput
from cluster.offline.identity import ScorerIdentity

FORMAT_VERSION = 1
MAX_NAME_BYTES = 230
"""The longest data file name that is included in the name of its provenance record.

A longer one is hashed, so that the record's name stays within the file system's limit.
"""


def write_provenance(path: Path | None, identity: ScorerIdentity) -> None:
    """Record which model and version of the scoring code produced the rewards in `path`.

    The record is a hidden file next to `path`. Standard output and pipes get no record.
    """
    if path is None or path == STDIO or not path.is_file():
        return
    digest = find_input(path).digest.content
    versions = {"format_version": FORMAT_VERSION, "scoring_version": identity.scoring_version}
    head = {"head_settings": identity.head_settings} if identity.head_settings else {}
    write_json(
        _get_record_path(path), {**identity.to_manifest(), **head, **versions, "digest": digest}
    )


def read_provenance(path: Path) -> dict[str, Any]:
    """Return the record of which model and scoring code produced the rewards in `path`.

    The result is {} if there is no record, or if the file has changed since it was scored.
    """
    try:
        record: dict[str, Any] = json.loads(_get_record_path(path).read_text())
    except (OSError, ValueError):
        return {}
    return record if record.get("digest") == find_input(path).digest.content else {}


def require_one_scoring_version(source: str) -> None:
    """Check that rewards are comparable across the files of `source`.

    Raises:
        InvalidInput: If the files were scored by releases that compute rewards differently, that
            is, with different scoring versions.
    """
    paths = [Path(file.name) for file in find_input(source).files]
    if len(paths) < 2:
        return
    by_version = {read_provenance(path).get("scoring_version", 1): path for path in paths}
    if len(by_version) > 1:
        oldest = min(by_version)
        newest = max(by_version)
        raise InvalidInput(
            "rewards cannot be compared across files, because they come from releases that "
            f"compute some rewards differently: {by_version[oldest]} has scoring version {oldest} "
            f"and {by_version[newest]} has version {newest} (a file with no recorded version "
            "counts as version 1). Annotate the older files again, or use --top-k, which only "
            "compares rewards within a row unless you pass --groups"
        )


def _get_record_path(path: Path) -> Path:
    path = path.resolve()
    name = path.name if len(os.fsencode(path.name)) <= MAX_NAME_BYTES else short_digest(path.name)
    return path.with_name(f".{name}.provenance.json")
