"""Selection of the classifier output that serves as the reward."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.checkpoint.heads.heads import Head
from cluster.config import EngineConfig
from cluster.errors import ModelRefused

MAX_LISTED_LABELS = 12


def list_label_names(fields: Mapping[str, Any], n_outputs: int = 2) -> list[str]:
    """Return the label names in the `fields` of a config.json, in order of their index.

    Transformers omits the labels from config.json if there are two unnamed ones. `n_outputs` is the
    number of labels to assume in that case.
    """
    names = {int(index): str(name) for index, name in (fields.get("id2label") or {}).items()}
    count = len(names) or fields.get("num_labels", n_outputs)
    return [names.get(index, f"LABEL_{index}") for index in range(count)]


def select_label(config: EngineConfig, names: list[str]) -> int:
    """Return the index of the classifier label to use as the reward.

    `config.label` is looked up in `names` first, and otherwise read as an index.

    Raises:
        ModelRefused: The label is missing or unknown, or softmax is applied to a single label.
    """
    if len(names) == 1 and config.activation == "softmax":
        raise ModelRefused(
            f"model {config.model!r} has one label, whose softmax is always 1; use --activation "
            "sigmoid"
        )
    label = str(config.label)
    if config.label is None:
        if len(names) == 1:
            return 0
    elif label in names:
        return names.index(label)
    elif label.isdecimal() and int(label) < len(names):
        return int(label)
    listed = ", ".join(names[:MAX_LISTED_LABELS]) + (
        ", ..." if len(names) > MAX_LISTED_LABELS else ""
    )
    unknown = "" if config.label is None else f", and {label!r} is not among them"
    raise ModelRefused(
        f"model {config.model!r} has {len(names)} labels ({listed}){unknown}; select the label to "
        "use as the reward with --label"
    )


def build_label_head(config: EngineConfig, names: list[str]) -> Head:
    """Return a `Head` whose reward is the output `config.label` of a decoder's `score` layer."""
    chosen = select_label(config, names)
    weights = tuple(float(index == chosen) for index in range(len(names)))
    output = "raw" if config.activation == "none" else config.activation
    return Head(layers=("score",), weights=weights, output=output)
