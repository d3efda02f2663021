"""A small policy that has kept its base model's EOS, and writes on after its turn."""

import torch
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from cluster.checkpoint import locate

BASE_EOS = "<|end_of_text|>"
AFTER_THE_TURN = "#"
WIDTH = 128  # vLLM has no kernel for narrow heads.
SEQUENCE = ["123456789", "abcdefgh", ".!?", ["<|eot_id|>"], [AFTER_THE_TURN], [BASE_EOS]]
"""The tokens from which the policy chooses at each position of its output."""


def save_base_eos_policy(folder):
    """Save a Llama whose layers add nothing, so that each token depends only on the one before."""
    tokenizer = AutoTokenizer.from_pretrained(locate("tiny"), eos_token=BASE_EOS)
    sizes = {"vocab_size": len(tokenizer), "hidden_size": WIDTH, "intermediate_size": WIDTH}
    layers = {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 1}
    ids = {key: getattr(tokenizer, key) for key in ("pad_token_id", "bos_token_id", "eos_token_id")}
    with torch.random.fork_rng():
        torch.manual_seed(0)
        module = LlamaForCausalLM(LlamaConfig(**sizes, **layers, **ids)).requires_grad_(False)
    [layer] = module.model.layers
    embeddings = module.model.embed_tokens
    head = module.lm_head
    for linear in (layer.self_attn.o_proj, layer.mlp.down_proj, head):
        linear.weight.zero_()
    states = torch.eye(WIDTH)
    embeddings.weight[:] = states[0]
    for position, tokens in enumerate(SEQUENCE):
        choices = tokenizer.convert_tokens_to_ids(list(tokens))
        head.weight[choices, position] = 3.0
        embeddings.weight[choices] = states[position + 1]
    module.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder
