"""Manifests as releases without scoring versions wrote them."""

import json
from pathlib import Path


def make_legacy(folder, **changes):
    path = Path(folder, "made_from.json")
    manifest = json.loads(path.read_text()) | changes
    for key in ("scoring_version", "reward_settings"):
        manifest.pop(key, None)
    path.write_text(json.dumps(manifest))
