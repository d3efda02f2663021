"""Rotary embeddings whose scaling depends on the longest conversation of a forward pass.

With LongRoPE and dynamic NTK scaling, Transformers derives the RoPE frequencies from the largest
position in the whole forward pass. One long conversation would change the rewards of the short ones
in its batch, so a model that may receive such long inputs cannot share a forward pass among several
conversations.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import Tensor


def find_rope_switch_length(config: Any) -> int | None:
    """Return the sequence length above which a model's RoPE scaling changes, or None if never."""
    text_config = config.get_text_config()
    limit = getattr(text_config, "max_position_embeddings", None) or 0
    lengths = []
    for parameters in _read_parameters(text_config):
        rope_type = str(parameters.get("rope_type", parameters.get("type", "")))
        if rope_type == "longrope":
            original = parameters.get("original_max_position_embeddings")
            lengths.append(int(original or limit))
        elif "dynamic" in rope_type:
            lengths.append(int(limit))
    return min(lengths, default=None)


def reset_dynamic_scaling(module: Any) -> None:
    """Reset dynamic NTK RoPE scaling, so that earlier inputs do not affect later rewards.

    Transformers keeps the scaling of the longest input that the model has seen.
    """
    for part in module.modules():
        for name in [n for n in vars(part) if n.endswith("max_seq_len_cached")]:
            prefix = name.removesuffix("max_seq_len_cached")
            original = getattr(part, f"{prefix}original_inv_freq", None)
            original_length = getattr(part, "original_max_seq_len", None)
            if (
                isinstance(original, Tensor)
                and original_length
                and getattr(part, name) > original_length
            ):
                current = getattr(part, f"{prefix}inv_freq")
                setattr(part, f"{prefix}inv_freq", original.to(current.device).clone())
                setattr(part, name, original_length)


def _read_parameters(config: Any) -> Iterator[dict[str, Any]]:
    """Yield the rope parameters of a config: one set, or one for each layer type."""
    parameters = getattr(config, "rope_parameters", None) or {}
    nested = [value for value in parameters.values() if isinstance(value, dict)]
    yield from nested or ([parameters] if parameters else [])
