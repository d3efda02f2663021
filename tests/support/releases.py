"""The versions and commits of the releases, from `releases.txt`."""

from pathlib import Path
from typing import NamedTuple


class Release(NamedTuple):
    version: str
    commit: str


_LINES = Path(__file__).with_suffix(".txt").read_text().splitlines()
RELEASES = [Release(*line.split()) for line in _LINES if not line.startswith("#")]
"""Oldest first. Two releases have the version 0.1.0."""
COMMITS = dict(RELEASES)
"""The last commit that was released under each version."""
LAST_RELEASE = RELEASES[-1]
