"""The most tokens of one forward pass."""

from __future__ import annotations

import torch

from cluster.config import EngineConfig

CPU_FORWARD_TOKENS = 2048
"""The upper limit on `token_budget`, the tokens per forward pass, on a CPU. A larger pass was 20%
slower, because its activations do not fit the CPU's cache."""
FORWARDS_PER_STEP = 4
"""`OfflineScorer` reports progress after about this many times `token_budget` tokens. The same
number of tokens limits each batch of an encoder model such as BERT."""


def resolve_forward_tokens(config: EngineConfig, device: torch.device) -> int:
    """Return the token budget of one forward pass on `device`."""
    if device.type == "cpu":
        return min(config.token_budget, CPU_FORWARD_TOKENS)
    return config.token_budget


def largest_forward(config: EngineConfig, device: torch.device, max_tokens: int) -> int:
    """Return the most tokens that one matmul should process. A larger batch is split in pieces."""
    tokens = resolve_forward_tokens(config, device)
    return max(tokens, max_tokens) if device.type == "cpu" else tokens
