"""The list of layers in a Transformers model."""

from __future__ import annotations

from typing import Any

from torch import nn

from cluster.checkpoint.formats import get_text_model


def count_layers(module: Any) -> int:
    """Return the number of layers in the model's config."""
    return int(module.config.get_text_config().num_hidden_layers)


def locate_layers(module: Any) -> tuple[nn.Module, str] | None:
    """Return the parent module and the attribute name of the list of decoder layers."""
    n = count_layers(module)
    for parent in get_text_model(module).modules():
        for name, child in parent.named_children():
            if isinstance(child, nn.ModuleList) and len(child) == n:
                return parent, name
    return None
