"""Modified copies of checkpoints, and LoRA adapters for them."""

import json
import shutil

import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForSequenceClassification


def changed(folder, source, change):
    """Copy `source` to `folder`, apply `change` to its weights, and return the new path."""
    edit_weights(shutil.copytree(source, folder), change)
    return str(folder)


def edit_weights(folder, change, file="model.safetensors"):
    weights = {name: tensor.clone() for name, tensor in load_file(folder / file).items()}
    change(weights)
    save_file(weights, folder / file, {"format": "pt"})


def edit_config(folder, file="config.json", **changes):
    """Update the fields of a JSON config. The value `...` removes a field."""
    fields = json.loads((folder / file).read_text()) | changes
    (folder / file).write_text(json.dumps({k: v for k, v in fields.items() if v is not ...}))


def save_adapter(folder, base, seed=1, auto=AutoModelForSequenceClassification, **options):
    """Save a LoRA adapter for `base` with nonzero matrices, so that it changes the rewards."""
    import peft

    with torch.random.fork_rng():
        torch.manual_seed(seed)
        model = auto.from_pretrained(base, num_labels=1, dtype=torch.bfloat16)
        settings = {"target_modules": ["q_proj", "v_proj"], **options}
        adapted = peft.get_peft_model(model, peft.LoraConfig(r=4, **settings))
        for name, weight in adapted.named_parameters():
            if "lora_B" in name:
                torch.nn.init.normal_(weight, std=0.2)
        adapted.save_pretrained(str(folder))
    return folder
