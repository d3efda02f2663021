"""Write a checkpoint of FsfairX-LLaMA3-RM's shape with random weights: 15 GB in four shards."""

import argparse
import json
from importlib.resources import files
from pathlib import Path

import torch
from safetensors.torch import save_file
from transformers import AutoTokenizer, LlamaConfig, LlamaForSequenceClassification

N_SHARDS = 4
OFFSET_STEP = 54_321


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="folder to write the checkpoint to")
    parser.add_argument(
        "--tokenizer",
        default=str(files("cluster") / "assets/tiny"),
        help="Hub name or folder of the tokenizer to save (default: the built-in model's)",
    )
    args = parser.parse_args()
    tokenizer = AutoTokenizer.from_pretrained(args.tokenizer)
    tokenizer.save_pretrained(args.out)
    config = LlamaConfig(
        architectures=["LlamaForSequenceClassification"],
        vocab_size=128_257,
        hidden_size=4096,
        intermediate_size=14_336,
        num_hidden_layers=32,
        num_attention_heads=32,
        num_key_value_heads=8,
        max_position_embeddings=8192,
        rope_theta=500_000.0,
        rms_norm_eps=1e-5,
        num_labels=1,
        pad_token_id=tokenizer.pad_token_id,
        dtype="bfloat16",
    )
    config.save_pretrained(args.out)
    with torch.device("meta"):
        tensors = LlamaForSequenceClassification(config).state_dict()
    shard_of = {
        name: f"model-{index * N_SHARDS // len(tensors) + 1:05}-of-{N_SHARDS:05}.safetensors"
        for index, name in enumerate(tensors)
    }
    weights = random_weights({name: tensor.shape for name, tensor in tensors.items()})
    for shard in sorted(set(shard_of.values())):
        print(f"Writing {shard}.", flush=True)
        part = {name: weight for name, weight in weights.items() if shard_of[name] == shard}
        save_file(part, args.out / shard, {"format": "pt"})
    index = {"metadata": {}, "weight_map": shard_of}
    (args.out / "model.safetensors.index.json").write_text(json.dumps(index))


def random_weights(shapes: dict[str, torch.Size]) -> dict[str, torch.Tensor]:
    """Return random tensors that are overlapping views of one buffer, and so need only 1 GB."""
    torch.manual_seed(0)
    size = max(shape.numel() for shape in shapes.values()) + OFFSET_STEP * len(shapes)
    # Windows of a NumPy array become separate storages, which safetensors requires.
    buffer = torch.empty(size, dtype=torch.bfloat16).uniform_(-0.03, 0.03).view(torch.int16).numpy()
    weights = {}
    for index, (name, shape) in enumerate(shapes.items()):
        window = torch.from_numpy(buffer[OFFSET_STEP * index :][: shape.numel()])
        weight = window.view(torch.bfloat16).view(shape)
        weights[name] = torch.ones_like(weight) if len(shape) == 1 else weight
    return weights


if __name__ == "__main__":
    main()
