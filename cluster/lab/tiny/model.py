"""Architecture and initial weights of `tiny`, a Llama small enough to ship in the package."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerFast


MAX_TOKENS = 8192
HIDDEN = 128
LAYERS = 4
HEADS = 4
KV_HEADS = 2
INTERMEDIATE = 320
INIT_STD = 0.08
"""The standard deviation of the initial weights, about 1/sqrt(HIDDEN). The usual 0.02 suits hidden
sizes in the thousands. In a model this narrow, 0.02 would make attention almost uniform at first,
and learning to match words would take several times as many steps."""
QUERY_KEY_CORRELATION = 0.9
"""The initial correlation between query and key weights in some attention heads, which makes those
heads start out attending to similar tokens. See `_init_mimetic`."""


def build_untrained_model(tokenizer: PreTrainedTokenizerFast, seed: int) -> Any:
    """Build a LlamaForSequenceClassification with random float32 weights for the tokenizer.

    From the second layer on, every second head starts out attending to similar tokens, because its
    query weights are close to its key weights (mimetic initialization, arXiv 2305.09828).
    """
    from transformers import LlamaConfig, LlamaForSequenceClassification

    config_class: Any = LlamaConfig
    model_class: Any = LlamaForSequenceClassification
    config = config_class(
        vocab_size=len(tokenizer),
        hidden_size=HIDDEN,
        intermediate_size=INTERMEDIATE,
        num_hidden_layers=LAYERS,
        num_attention_heads=HEADS,
        num_key_value_heads=KV_HEADS,
        max_position_embeddings=MAX_TOKENS,
        rms_norm_eps=1e-5,
        rope_parameters={"rope_type": "default", "rope_theta": 500000.0},
        initializer_range=INIT_STD,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        pad_token_id=tokenizer.pad_token_id,
        num_labels=1,
        use_cache=False,
    )
    torch.manual_seed(seed)
    model = model_class(config)
    for layer in model.model.layers[1:]:
        _init_mimetic(layer.self_attn)
    return model


@torch.no_grad()
def _init_mimetic(attention: Any) -> None:
    queries = attention.q_proj.weight.view(HEADS, -1, HIDDEN)
    keys = attention.k_proj.weight.view(KV_HEADS, -1, HIDDEN)
    keys_per_head = keys.repeat_interleave(HEADS // KV_HEADS, dim=0)
    noise = (1 - QUERY_KEY_CORRELATION**2) ** 0.5
    queries[1::2] = QUERY_KEY_CORRELATION * keys_per_head[1::2] + noise * queries[1::2]
