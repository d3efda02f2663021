"""The refusal of a command or service that needs a reward model and names none.

No setting defaults to a model, because the rewards of the built-in one look like real rewards.
"""

from __future__ import annotations

from cluster.errors import ModelRefused

TEST_MODEL = "tiny"


def describe_missing_model(setting: str) -> str:
    """Return the error message for a missing model, which `setting` would name."""
    return (
        f"no model was specified; set {setting} to a Hub name or a folder, or to `{TEST_MODEL}` "
        "to try the built-in test model"
    )


def require_model(model: str | None, setting: str = "`model` (--model)") -> None:
    """Raise ModelRefused if `model`, the value of `setting`, is empty."""
    if not model:
        raise ModelRefused(describe_missing_model(setting))
