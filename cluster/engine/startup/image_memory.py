"""The GPU memory that images need besides the tower's weights."""

from __future__ import annotations

import torch

from cluster.checkpoint import load_config
from cluster.config import EngineConfig
from cluster.encoding.images.files import draw_test_image
from cluster.encoding.images.processor import ImageProcessor
from cluster.engine.forward.tower import Tower

MLP_COPIES = 3
"""The tensors of the size of the MLP's inner values that a block of the tower holds at once."""
FLOAT32_COPIES = 10
"""The same for float32 tensors of the hidden size, in which Qwen rotates its queries and keys."""


def estimate_feature_bytes(config: EngineConfig, n_tokens: int, itemsize: int) -> int:
    """Return the bytes of the features of `n_tokens`, which a batch holds twice for a moment."""
    model_config = load_config(config)
    n_stages = 1 + len(getattr(model_config.vision_config, "deepstack_visual_indexes", ()))
    return int(2 * n_stages * n_tokens * model_config.get_text_config().hidden_size * itemsize)


def estimate_tower_bytes(config: EngineConfig, max_tokens: int, itemsize: int) -> int:
    """Return the tower's peak for the largest image that a chat of `max_tokens` can have."""
    processor = ImageProcessor(config)
    vision = load_config(config).vision_config
    layout = processor.compute_layout(*processor.find_largest_size(max_tokens))
    n_patches = layout.n_tokens * (processor.token_side // vision.patch_size) ** 2
    hidden = getattr(vision, "embed_dim", vision.hidden_size)
    inner = getattr(vision, "intermediate_size", None) or vision.mlp_ratio * hidden
    n_pixel_values = 3 * getattr(vision, "temporal_patch_size", 1) * vision.patch_size**2
    pixels = n_pixel_values * (4 + itemsize)
    return int(n_patches * (pixels + MLP_COPIES * inner * itemsize + FLOAT32_COPIES * hidden * 4))


@torch.inference_mode()
def run_largest_image(tower: Tower, max_tokens: int) -> bool:
    """Run the tower on the largest image that a chat of `max_tokens` can have, and return True."""
    tower.compute_features(draw_test_image(*tower.processor.find_largest_size(max_tokens)))
    return True
