"""Reward models with the layer shapes of published models and random weights, and their adapters.

The vocabulary is that of the built-in model, because its size affects memory but not speed.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cluster.errors import ConfigError

VOCAB_SIZE = 4096
PAD_ID = 5
_SIZES = (
    "num_hidden_layers",
    "hidden_size",
    "intermediate_size",
    "num_attention_heads",
    "num_key_value_heads",
    "head_dim",
)


def _describe(model_type: str, sizes: tuple[int, ...], **others: Any) -> dict[str, Any]:
    return {"model_type": model_type, **dict(zip(_SIZES, sizes, strict=True)), **others}


SHAPES = {
    "llama3-8b": _describe("llama", (32, 4096, 14_336, 32, 8, 128)),
    "qwen3-0.6b": _describe("qwen3", (28, 1024, 3072, 16, 8, 128)),
    "qwen3.5-0.8b": _describe(
        "qwen3_5_text",
        (24, 1024, 3584, 8, 2, 256),
        linear_num_key_heads=16,
        linear_num_value_heads=16,
        linear_key_head_dim=128,
        linear_value_head_dim=128,
        rope_parameters={
            "rope_type": "default",
            "rope_theta": 1e7,
            "partial_rotary_factor": 0.25,
            "mrope_section": [11, 11, 10],
            "mrope_interleaved": True,
        },
    ),
    "gemma2-2b": _describe("gemma2", (26, 2304, 9216, 8, 4, 256)),
    "gemma3-1b": _describe("gemma3_text", (26, 1152, 6912, 4, 1, 256), sliding_window=512),
    "gemma4-e4b": _describe(
        "gemma4_text",
        (42, 2560, 10_240, 8, 2, 256),
        global_head_dim=512,
        sliding_window=512,
        hidden_size_per_layer_input=256,
        vocab_size_per_layer_input=VOCAB_SIZE,
        num_kv_shared_layers=18,
    ),
}
"""The fields of each model's Transformers config that affect its speed."""


def build_config(shape: str, n_layers: int | None) -> Any:
    """Return the Transformers config of the first `n_layers` layers of `shape`, or of all.

    Raises:
        ConfigError: The model has fewer layers.
    """
    from transformers import AutoConfig

    fields = dict(SHAPES[shape])
    n_published = fields["num_hidden_layers"]
    n_dropped = n_published - (n_layers or n_published)
    if n_dropped < 0:
        raise ConfigError(f"{shape} has {n_published} layers; lower --layers, or omit it")
    fields["num_hidden_layers"] -= n_dropped
    if "num_kv_shared_layers" in fields:  # These are the last layers.
        fields["num_kv_shared_layers"] = max(0, fields["num_kv_shared_layers"] - n_dropped)
    return AutoConfig.for_model(
        **fields,
        vocab_size=VOCAB_SIZE,
        max_position_embeddings=8192,
        num_labels=1,
        pad_token_id=PAD_ID,
    )


def save_model(config: Any, folder: Path, device: Any = "cpu") -> Any:
    """Save a bfloat16 reward model with the built-in model's tokenizer, and return its module.

    The weights are drawn on `device`, and returned on the CPU.
    """
    import torch
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    from cluster.checkpoint import locate
    from cluster.engine.weights.load_checks import register_classifier

    register_classifier(config)
    loader: Any = AutoModelForSequenceClassification
    with torch.random.fork_rng([]), torch.device(device):
        torch.manual_seed(0)
        module = loader.from_config(config, dtype=torch.bfloat16).cpu()
    # Most recurrent heads would forget at once, and the scan would compute with denormal numbers.
    for name, weight in module.state_dict().items():
        if name.endswith("A_log"):
            weight.zero_()
        elif name.endswith("dt_bias"):
            weight.copy_(torch.linspace(-8, -1, len(weight)))
    module.save_pretrained(folder)
    module.name_or_path = str(folder)
    tokenizer: Any = AutoTokenizer.from_pretrained(locate("tiny"))
    tokenizer.save_pretrained(folder)
    return module


def save_adapter(module: Any, rank: int, folder: Path) -> None:
    """Add a random LoRA adapter to every projection of a saved `module`, and save the adapter."""
    import peft
    import torch

    options: dict[str, Any] = {"target_modules": "all-linear", "task_type": "SEQ_CLS"}
    adapted = peft.get_peft_model(module, peft.LoraConfig(r=rank, **options))
    generator = torch.Generator().manual_seed(1)
    for name, weight in adapted.named_parameters():
        if "lora_" in name:
            weight.data.normal_(0, 0.02, generator=generator)
    adapted.save_pretrained(str(folder))
