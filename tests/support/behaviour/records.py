"""Reads the recorded results of the corpus."""

import json
import math


def _release_order(version):
    return [math.inf] if version == "unreleased" else [*map(int, version.split("."))]


def read_records(folder, also="unreleased"):
    """Return all results of each release, oldest first. The version `also` may have no file."""
    records = {}
    results = {}
    for version in sorted({also, *(p.stem for p in folder.glob("*.json"))}, key=_release_order):
        path = folder / f"{version}.json"
        results = results | (json.loads(path.read_text("utf-8")) if path.exists() else {})
        records[version] = results
    return records
