"""Loading of InternLM2-Reward, which Transformers does not implement, as a Llama model.

InternLM2 differs from Llama in its tensor names and in a fused query, key and value matrix.
Importing this module does not import torch.

Shape legend: D hidden size, H head size, K key-value heads, Q query heads per key-value head.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor

REWARD_MODEL_CLASS = "InternLM2ForRewardModel"
FUSED_QKV_SUFFIX = "attention.wqkv.weight"
RENAMINGS = {
    r"^model\.tok_embeddings\.": "model.embed_tokens.",
    r"\.attention\.wo\.": ".self_attn.o_proj.",
    r"\.attention_norm\.": ".input_layernorm.",
    r"\.ffn_norm\.": ".post_attention_layernorm.",
    r"\.feed_forward\.w1\.": ".mlp.gate_proj.",
    r"\.feed_forward\.w3\.": ".mlp.up_proj.",
    r"\.feed_forward\.w2\.": ".mlp.down_proj.",
}


def split_attention(module: Any, saved: Mapping[str, Tensor], report: Any) -> None:
    """Fill the attention projections of a Llama from fused matrices.

    For each key-value head, a fused matrix has the query rows, the key rows and then the value
    rows.

    Args:
        module: The Llama model.
        saved: The fused matrices by name.
        report: Transformers' loading info. The filled projections are removed from its missing
            keys, and the fused matrices from its unexpected keys.
    """
    config = module.config
    n_kv_heads = config.num_key_value_heads
    n_queries = config.num_attention_heads // n_kv_heads
    for name, fused in saved.items():
        layer = name.removesuffix(FUSED_QKV_SUFFIX)
        fused_KQHD = fused.view(n_kv_heads, n_queries + 2, -1, config.hidden_size)
        parts = fused_KQHD[:, :-2], fused_KQHD[:, -2], fused_KQHD[:, -1]
        for letter, part in zip("qkv", parts, strict=True):
            target = f"{layer}self_attn.{letter}_proj.weight"
            module.get_parameter(target).data.copy_(part.reshape(-1, config.hidden_size))
            report["missing_keys"].discard(target)
        report["unexpected_keys"].discard(name)


def fuse_attention(config: Any, weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return Llama `weights` with Q, K and V fused again; the inverse of `split_attention`."""
    import torch

    query_suffix = ".self_attn.q_proj.weight"
    fused = dict(weights)
    for layer in [
        name.removesuffix(query_suffix) for name in weights if name.endswith(query_suffix)
    ]:
        parts = [fused.pop(f"{layer}.self_attn.{letter}_proj.weight") for letter in "qkv"]
        n_kv_heads = config.num_key_value_heads
        width = config.hidden_size
        head_size = len(parts[1]) // n_kv_heads
        by_kv_head = [part.view(n_kv_heads, -1, head_size, width) for part in parts]
        fused[f"{layer}.{FUSED_QKV_SUFFIX}"] = torch.cat(by_kv_head, 1).reshape(-1, width)
    return fused
