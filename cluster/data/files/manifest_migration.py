"""Migration of a run's manifest (made_from.json), from the form of any release to the current one.

Every reader calls `migrate`, so that no other code has to know what a release recorded.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from cluster.credentials import redact
from cluster.types import OWN_PAD_TAG, SCORING_VERSION

HAS_ADAPTER_REVISIONS = "adapter_revisions"
"""The key that says that a recorded revision also covers a LoRA adapter in the model's folder."""
_OPEN_SETTINGS = {"pad_token": "auto", "bos": "tokenizer", "chat_template": None}
"""The engine settings without which a model may be refused, with their defaults."""


def migrate(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored manifest in the current form, with what its release left unsaid.

    These keys are derived, and never written:

    - `default_bos`: the BOS policy that `bos: tokenizer` stood for when the run began.
    - `resets_sections`: whether setting one key of a config section gave its other keys the
      defaults of the section's class, instead of the algorithm's.
    - `has_current_prompts`: whether the digests of templated prompts and tool calls can be
      compared with today's.
    - `unchosen`: the settings that the run may still get, because its release guessed them.
    - `unrecorded_tags`: patterns of the parts that a model's revision may have gained since.
    """
    version = stored.get("version", "0.1.0")
    # The folder of a whole evaluation has no scoring version. Each model's has its own.
    first_version = "report_format" if "suite" in stored else "scoring_version"
    manifest = {first_version: 1, **stored}
    if "policy" in stored and "data" in stored:  # RAFT or DPO, which at first recorded no count.
        manifest.setdefault("stages", None)
    if isinstance(rewards := stored.get("rewards"), dict):
        manifest["rewards"] = {name: _drop_credentials(one) for name, one in rewards.items()}
    scoring_version = manifest.get("scoring_version", SCORING_VERSION)
    began_in_first_release = scoring_version == 1  # A resumed run keeps its first version.
    tags = [] if stored.get(HAS_ADAPTER_REVISIONS) else [r"\+adapter-\w+"]
    if scoring_version < SCORING_VERSION:
        tags.append(re.escape(OWN_PAD_TAG))
    return manifest | {
        "default_bos": "strip" if began_in_first_release else "tokenizer",
        "resets_sections": began_in_first_release,
        "has_current_prompts": not version.startswith(("0.1.", "0.2.")),
        "unchosen": [*_list_unchosen_keys(stored)],
        "unrecorded_tags": tags,
    }


def _drop_credentials(reward: Any) -> Any:
    """Remove the credentials of a judge, which releases before 0.3.0 recorded."""
    if not (isinstance(reward, dict) and (judge := reward.get("judge"))):
        return reward
    public = {"url": judge["url"].partition("?")[0], "options": redact(judge["options"])}
    return reward | {"judge": judge | public}


def _list_unchosen_keys(stored: Mapping[str, Any]) -> Iterator[str]:
    """Yield the open settings that the run left out. Releases that guessed have no `pad_token`."""
    for section in ("engine", "reward_settings"):
        settings = stored.get(section)
        if settings and "pad_token" not in settings:
            for key, default in _OPEN_SETTINGS.items():
                if settings.get(key, default) == default:
                    yield f"{section}.{key}"
