"""Small random checkpoints of any architecture, whose rewards are checked against Transformers."""

import numpy as np
import torch
import transformers
from safetensors.torch import load_file, save_file
from support.scoring import alone, forwards, load_engine, rewards
from transformers import (
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    AutoModelForSequenceClassification,
    AutoTokenizer,
)

from cluster import Encoding
from cluster.checkpoint import locate
from cluster.engine.weights.load_checks import register_classifier

SMALL = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
    "initializer_range": 0.1,
}
DELTA_NET = {
    "head_dim": 32,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 64,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "layer_types": ["linear_attention", "full_attention"],
}
GEMMA3 = {"head_dim": 32, "sliding_window": 32, "query_pre_attn_scalar": 32}
GEMMA4 = {
    "head_dim": 16,
    "global_head_dim": 32,
    "sliding_window": 32,
    "final_logit_softcapping": 30.0,
    "hidden_size_per_layer_input": 0,
    "layer_types": ["sliding_attention", "full_attention"],
}
GEMMA4_SHARED_KEYS = GEMMA4 | {
    "num_hidden_layers": 8,
    "layer_types": 4 * GEMMA4["layer_types"],
    "num_kv_shared_layers": 2,
    "use_double_wide_mlp": True,
    "hidden_size_per_layer_input": 16,
    "vocab_size_per_layer_input": 4200,
}
"""What differs between the layers of Gemma 4 E2B and E4B."""
GEMMA4_KEYS_AS_VALUES = GEMMA4 | {"attention_k_eq_v": True, "num_global_key_value_heads": 1}
"""What differs between the layers of Gemma 4 31B."""
GEMMA4_EXPERTS = GEMMA4_KEYS_AS_VALUES | {
    "enable_moe_block": True,
    "num_experts": 4,
    "top_k_experts": 2,
    "moe_intermediate_size": 16,
}
GEMMA4_TOWERS = {
    "vision_config": SMALL | {"head_dim": 8, "position_embedding_size": 16},
    "audio_config": {"hidden_size": 32, "num_hidden_layers": 1, "output_proj_dims": 32},
}
UNSCALED_ATTENTION = ("Gemma4TextAttention", "Gemma4UnifiedTextAttention")
REACHES_CAP = {"query_pre_attn_scalar": 1, "initializer_range": 0.5}
"""Gives Gemma's attention scores a deviation of about 20, so that they reach the published cap."""


def save_random(folder, name, extra, is_judge=False):
    """Save a random float32 classifier, or language model, for the config class `name`."""
    tokenizer = AutoTokenizer.from_pretrained(locate("tiny"))
    # AutoTokenizer adds tokens for some model types (Qwen2, GPT-2), so the vocabulary is larger.
    fields = SMALL | {"vocab_size": len(tokenizer) + 16, "pad_token_id": tokenizer.pad_token_id}
    if "text_config" in extra:  # a model with a vision tower
        fields, extra = extra, {"text_config": fields | extra["text_config"]}
    config = getattr(transformers, name)(**{**fields, "num_labels": 1, **extra})
    register_classifier(config)
    torch.manual_seed(0)
    loader = AutoModelForSequenceClassification
    if is_judge:
        loader = AutoModelForImageTextToText if "text_config" in extra else AutoModelForCausalLM
    model = loader.from_config(config, dtype=torch.float32)
    adjust_initial_weights(model).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


@torch.no_grad()
def adjust_initial_weights(model):
    """Replace the initial weights that would hide a fault, or amplify rounding."""
    for part in model.modules():
        if type(part).__name__.endswith("GatedDeltaNet"):  # Most heads would forget at once.
            part.A_log.uniform_(-0.3, 0.3)
            part.dt_bias.copy_(torch.linspace(-7, -1, len(part.dt_bias)))
            part.conv1d.weight.normal_(0, 0.5)
            part.norm.weight.normal_(1, 0.2)
        elif type(part).__name__ in UNSCALED_ATTENTION:
            part.q_norm.weight.fill_(part.head_dim**-0.5)
    return model


def with_random_norms(folder, seed=0):
    """Vary the norms' weights in a checkpoint. Equal ones would hide how a kernel applies them."""
    generator = torch.Generator().manual_seed(seed)
    path = folder / "model.safetensors"
    weights = {name: tensor.clone() for name, tensor in load_file(path).items()}
    for name, weight in weights.items():
        if name.endswith("norm.weight"):
            scale = weight.abs().mean() or 1.0
            weight += 0.2 * scale * torch.randn(weight.shape, generator=generator)
    save_file(weights, path, {"format": "pt"})
    return folder


def chats(longest):
    """Return two groups that share prompts and three unrelated chats, one of `longest` tokens."""
    rng = np.random.default_rng(1)
    found = []
    for prompt_len, own in ((40, (3, 20)), (20, (5, 9))):
        prompt = rng.integers(0, 250, prompt_len, dtype=np.int32)
        for n in own:
            ids = np.concatenate([prompt, rng.integers(0, 250, n, dtype=np.int32)])
            found.append(Encoding(ids, prompt_len))
    found += [Encoding(rng.integers(0, 250, n, dtype=np.int32)) for n in (longest, 1, 17)]
    return found


def plain_rewards(folder, encodings, dtype=torch.float32, widened=False, attention=None):
    """Score one chat at a time with Transformers. `widened` computes in float32."""
    found = []
    module = None
    for encoding in encodings:
        # Dynamic RoPE keeps state from the longest chat, so the model is loaded again. A copy
        # would have different memory alignment, which changes the rounding.
        if module is None or "dynamic" in str(getattr(module.config, "rope_parameters", None)):
            module = AutoModelForSequenceClassification.from_pretrained(
                folder, dtype=dtype, attn_implementation=attention
            )
            module = module.float() if widened else module
        ids = torch.from_numpy(encoding.input_ids).long()[None]
        with torch.inference_mode():
            found.append(float(module(input_ids=ids, use_cache=False).logits[0, 0]))
    return found


def exact_rewards(folder, encodings, dtype=torch.float32):
    """Return the rewards of `eager` attention in float32, with weights rounded to `dtype`."""
    # Older versions of Transformers add Falcon's ALiBi twice in `eager`, and once in `sdpa`.
    has_alibi = getattr(transformers.AutoConfig.from_pretrained(folder), "alibi", False)
    return plain_rewards(folder, encodings, dtype, True, "sdpa" if has_alibi else "eager")


def proven_engines(folder, dtype):
    """Yield the `invariant` and the `fast` engine, after checking their rewards."""
    settings = {"dtype": dtype, "max_tokens": 120}
    reference = load_engine(folder, numerics="reference", **settings)
    encodings = chats(reference.info.max_tokens)
    own = plain_rewards(folder, encodings, dtype)
    assert rewards(reference, encodings) == own, "reference has other bits"
    exact = np.array(exact_rewards(folder, encodings, dtype))
    noise = 3e-5 * max(1.0, np.std(own))
    if dtype == "bfloat16":
        noise = 2 * np.abs(exact - own).max() + 2.0**-7 * max(1.0, np.abs(exact).max())
    for numerics in ("invariant", "fast"):
        engine = load_engine(folder, numerics=numerics, head_dtype="float32", **settings)
        with forwards(engine) as batches:
            together = rewards(engine, encodings)
        again = rewards(engine, encodings)  # from the prefix cache
        np.testing.assert_allclose([together, again], [exact, exact], rtol=0, atol=noise)
        if numerics == "invariant":
            backwards = rewards(engine, encodings[::-1])[::-1]
            assert together == again == backwards == alone(engine, encodings), "other bits"
        shares = sum(b.n_unique_tokens for b in batches) < sum(e.n_tokens for e in encodings)
        assert shares == (engine.info.forward == "packed"), "sharing"
        yield engine
