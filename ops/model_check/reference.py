"""Score conversations on the CPU with nothing but Transformers.

Usage: python reference.py MODEL CHATS.json RESULTS.json DTYPE [LABEL]

Each result has the token count, the reward in DTYPE, and the reward of the same weights in float32
arithmetic. The difference between the two rewards is Transformers' own rounding error.
"""

import json
import sys
from pathlib import Path
from typing import Any

import torch
from torch.nn.utils.parametrize import register_parametrization
from transformers import AutoModelForSequenceClassification, AutoTokenizer


class Float32(torch.nn.Module):
    """Upcasts a weight to float32 on each use, so that no float32 copy of the model is stored."""

    def forward(self, weight: torch.Tensor) -> torch.Tensor:
        return weight.float()


def tokenize(tokenizer: Any, chat: list[dict[str, str]]) -> Any:
    if tokenizer.chat_template:
        return tokenizer.apply_chat_template(chat, return_tensors="pt", return_dict=True)
    *prompt, response = (message["content"] for message in chat)
    return tokenizer("\n\n".join(prompt), response, return_tensors="pt")


@torch.no_grad()
def main(name: str, chats_file: str, results_file: str, dtype: str, label: str = "") -> None:
    tokenizer = AutoTokenizer.from_pretrained(name)
    inputs = [tokenize(tokenizer, chat) for chat in json.loads(Path(chats_file).read_text())]
    model = AutoModelForSequenceClassification.from_pretrained(name, dtype=dtype)
    index = model.config.label2id[label] if label else 0

    def score() -> list[float]:
        return [model(**chat).logits[0, index].item() for chat in inputs]

    rewards = exact = score()
    if dtype != "float32":
        for layer in list(model.modules()):
            for key in dict(layer.named_parameters(recurse=False)):
                register_parametrization(layer, key, Float32(), unsafe=True)
        exact = score()
    token_counts = [chat["input_ids"].numel() for chat in inputs]
    results = {"token_counts": token_counts, "rewards": rewards, "float32": exact}
    Path(results_file).write_text(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
