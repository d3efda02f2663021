"""Checkpoints of Llama-3-8B's shapes that take no disk space, and the emulator's counters."""

import ctypes
import json
import struct
from contextlib import contextmanager

import torch
import transformers

from cluster.checkpoint import locate
from cluster.engine.device.host_memory import release_cuda_cache
from cluster.engine.weights.load_checks import register_classifier

GIB = 2**30
LLAMA_8B = {
    "vocab_size": 128_257,
    "hidden_size": 4096,
    "intermediate_size": 14_336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "max_position_embeddings": 32_768,
    "num_labels": 1,
    "pad_token_id": 128_256,
}
QWEN3_06B = {
    "model_type": "qwen3",
    "vocab_size": 151_669,
    "max_position_embeddings": 40_960,
    "hidden_size": 1024,
    "intermediate_size": 3072,
    "num_hidden_layers": 28,
    "num_attention_heads": 16,
    "head_dim": 128,
}
QWEN35_9B = {
    "model_type": "qwen3_5_text",
    "vocab_size": 248_320,
    "intermediate_size": 12_288,
    "num_attention_heads": 16,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
}
GEMMA4_E4B = {
    "model_type": "gemma4_text",
    "vocab_size": 262_144,
    "hidden_size": 2560,
    "intermediate_size": 10_240,
    "num_hidden_layers": 42,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "head_dim": 256,
    "global_head_dim": 512,
    "sliding_window": 512,
    "hidden_size_per_layer_input": 256,
    "num_kv_shared_layers": 18,
}
GEMMA4_26B = GEMMA4_E4B | {
    "hidden_size": 2816,
    "intermediate_size": 2112,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "num_global_key_value_heads": 2,
    "attention_k_eq_v": True,
    "sliding_window": 1024,
    "hidden_size_per_layer_input": 0,
    "num_kv_shared_layers": 0,
    "enable_moe_block": True,
    "num_experts": 128,
    "top_k_experts": 8,
    "moe_intermediate_size": 704,
}


def save_sparse_checkpoint(folder, model_type="llama", **changes):
    """Save a bfloat16 reward model whose weights are a sparse file of zeros; return its path."""
    config = transformers.AutoConfig.for_model(model_type, **LLAMA_8B | changes)
    register_classifier(config)
    with torch.device("meta"):
        module = transformers.AutoModelForSequenceClassification.from_config(config)
    config.architectures = [type(module).__name__]
    config.dtype = "bfloat16"
    config.save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained(locate("tiny")).save_pretrained(folder)
    header = {"__metadata__": {"format": "pt"}}
    end = 0
    for name, tensor in module.state_dict().items():
        start, end = end, end + 2 * tensor.numel()
        header[name] = {"dtype": "BF16", "shape": tensor.shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 64)
    with (folder / "model.safetensors").open("wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(file.tell() + end)
    return str(folder)


def list_fallbacks(info):
    """Return a model's fallbacks, without the advice to install newer packages."""
    return [line for line in info.fallbacks if "slow without fla" not in line]


def read_counter(name):
    """Return `launches`, `copies` or `waits`, or a setting of the latest matmul."""
    return get_variable(name).value


def count_per_layer(engine, chats):
    """Score `chats` without cache hits, and return the launches per layer and the total waits."""
    engine.score(chats)
    engine.prefix_cache.forget()
    launches = read_counter("launches")
    waits = read_counter("waits")
    engine.score(chats)
    n_layers = engine.model.module.config.get_text_config().num_hidden_layers
    return (read_counter("launches") - launches) / n_layers, read_counter("waits") - waits


def get_variable(name):
    """Return a variable of the emulator, such as `peak_bytes` or `foreign_bytes`."""
    return ctypes.c_longlong.in_dll(ctypes.CDLL("libcuda.so.1"), f"emulated_{name}")


@contextmanager
def only_free(gib):
    """Fill the GPU as a trainer would, so that `gib` GiB are free within the block."""
    release_cuda_cache()
    n_bytes = torch.cuda.mem_get_info()[0] - int(gib * GIB)
    filler = torch.empty(n_bytes, dtype=torch.uint8, device="cuda")
    yield
    del filler
