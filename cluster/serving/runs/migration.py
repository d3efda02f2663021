"""Migration of histories and recorded rows, from the form of any release to the current one.

Every reader calls this module, so that no other code has to know what a release stored. Only the
values that were read change, never the files.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

_COMBINED_HISTORY = ".reward-cluster-history"


def list_combined_histories(folder: Path) -> list[str]:
    """Return the name of the file in which releases before 0.13.0 kept all jobs, if it exists."""
    return [_COMBINED_HISTORY] if os.path.lexists(folder / _COMBINED_HISTORY) else []


def migrate_job(job: dict[str, Any]) -> None:
    """Bring the JSON record of a job to the current form, in place."""
    for launch in job["launches"]:
        entries = [entry for run in launch["runs"].values() for entry in run["entries"]]
        for entry in entries:
            entry.setdefault("totals", None)  # Like a merged step, it then explains no change.
        if not launch.get("n_reports"):  # Its start and its samples then tell its copies apart.
            n_samples = sum(entry["n_samples"] for entry in entries)
            launch["n_reports"] = {str(launch["started_at"]): 1 + n_samples}


def migrate_row(row: dict[str, Any], path: Path) -> None:
    """Bring a recorded row from the file at `path` to the current form, in place."""
    row.setdefault("file", path.name)
