"""Converts SmolLM2 to GGUF, the format of llama.cpp, whose conda package has no converter."""

import json
import struct

from transformers import AutoModelForCausalLM, AutoTokenizer

VERSION = 3
ALIGNMENT = 32
UINT32, INT32, FLOAT32, BOOL, STRING, ARRAY = 4, 5, 6, 7, 8, 9
FLOAT32_TENSOR = 0
NORMAL_TOKEN, CONTROL_TOKEN = 1, 3
TENSOR_NAMES = {
    "model.embed_tokens": "token_embd",
    "model.norm": "output_norm",
    "model.layers": "blk",
    "input_layernorm": "attn_norm",
    "post_attention_layernorm": "ffn_norm",
    "self_attn.q_proj": "attn_q",
    "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v",
    "self_attn.o_proj": "attn_output",
    "mlp.gate_proj": "ffn_gate",
    "mlp.up_proj": "ffn_up",
    "mlp.down_proj": "ffn_down",
}


def save_gguf(name, path):
    """Write the Hub model `name` to `path`, in float32, which is fastest on a CPU."""
    model = AutoModelForCausalLM.from_pretrained(name, dtype="float32")
    metadata = describe_model(model.config) | describe_tokenizer(
        AutoTokenizer.from_pretrained(name)
    )
    tensors = dict(convert_tensors(model))

    header = b"GGUF" + struct.pack("<IQQ", VERSION, len(tensors), len(metadata))
    header += b"".join(pack_text(key) + pack_value(value) for key, value in metadata.items())
    offset = 0
    for key, tensor in tensors.items():
        header += pack_text(key)
        header += struct.pack(f"<I{tensor.ndim}Q", tensor.ndim, *reversed(tensor.shape))
        header += struct.pack("<IQ", FLOAT32_TENSOR, offset)
        offset += tensor.nbytes + -tensor.nbytes % ALIGNMENT

    with open(path, "wb") as file:
        for part in (header, *tensors.values()):
            file.write(part)
            file.write(bytes(-file.tell() % ALIGNMENT))


def describe_model(config):
    return {
        "general.architecture": "llama",
        "llama.block_count": config.num_hidden_layers,
        "llama.context_length": config.max_position_embeddings,
        "llama.embedding_length": config.hidden_size,
        "llama.feed_forward_length": config.intermediate_size,
        "llama.attention.head_count": config.num_attention_heads,
        "llama.attention.head_count_kv": config.num_key_value_heads,
        "llama.attention.layer_norm_rms_epsilon": config.rms_norm_eps,
        "llama.rope.freq_base": float(config.rope_parameters["rope_theta"]),
    }


def describe_tokenizer(tokenizer):
    merges = json.loads(tokenizer.backend_tokenizer.to_str())["model"]["merges"]
    ids = range(len(tokenizer))
    special = tokenizer.added_tokens_decoder
    return {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "smollm",
        "tokenizer.ggml.tokens": tokenizer.convert_ids_to_tokens(list(ids)),
        "tokenizer.ggml.token_type": [CONTROL_TOKEN if i in special else NORMAL_TOKEN for i in ids],
        "tokenizer.ggml.merges": [" ".join(pair) for pair in merges],
        "tokenizer.ggml.bos_token_id": tokenizer.bos_token_id,
        "tokenizer.ggml.eos_token_id": tokenizer.eos_token_id,
        "tokenizer.ggml.add_bos_token": False,
        "tokenizer.chat_template": tokenizer.chat_template,
    }


def convert_tensors(model):
    """Yield each tensor with its name. The output matrix is tied to the embeddings."""
    for name, parameter in model.named_parameters():
        tensor = parameter.detach().numpy()
        if "q_proj" in name or "k_proj" in name:
            # llama.cpp rotates neighbouring features, and Transformers the halves of a head.
            halves = tensor.reshape(-1, 2, model.config.head_dim // 2, tensor.shape[1])
            tensor = halves.swapaxes(1, 2).reshape(tensor.shape)
        for ours, theirs in TENSOR_NAMES.items():
            name = name.replace(ours, theirs)
        yield name, tensor


def pack_text(text):
    data = text.encode()
    return struct.pack("<Q", len(data)) + data


def pack_value(value):
    """Return a value of the metadata, after its type."""
    match value:
        case bool():
            return struct.pack("<I?", BOOL, value)
        case int():
            return struct.pack("<II", UINT32, value)
        case float():
            return struct.pack("<If", FLOAT32, value)
        case str():
            return struct.pack("<I", STRING) + pack_text(value)
        case [int(), *_]:
            return struct.pack(f"<IIQ{len(value)}i", ARRAY, INT32, len(value), *value)
        case _:
            return struct.pack("<IIQ", ARRAY, STRING, len(value)) + b"".join(map(pack_text, value))
