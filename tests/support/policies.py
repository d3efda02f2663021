"""A one-layer Llama policy that is trained only to end its turn early."""

import torch
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from cluster.checkpoint import locate
from cluster.rlhf.config import SftConfig
from cluster.rlhf.policy import Policy, fine_tune


def save_small_policy(folder, width=16):
    tokenizer = AutoTokenizer.from_pretrained(locate("tiny"))
    sizes = {"vocab_size": len(tokenizer), "hidden_size": width, "intermediate_size": 2 * width}
    layers = {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 1}
    ids = {key: getattr(tokenizer, key) for key in ("pad_token_id", "bos_token_id", "eos_token_id")}
    with torch.random.fork_rng():
        torch.manual_seed(0)
        policy = Policy(LlamaForCausalLM(LlamaConfig(**sizes, **layers, **ids)), tokenizer)
    chats = [
        ([{"role": "user", "content": f"Say {word}."}], " ".join([word] * number))
        for number in (1, 2, 4, 8)
        for word in ("one", "this", "yes", "apple", "Paris", "Hello!")
    ]
    fine_tune(policy, chats, SftConfig(lr=1e-2, epochs=12, batch=8), seed=0)
    policy.save(folder)
    return folder
