"""The built-in model's rewards from plain Transformers. Nothing here imports the package."""

import re
from functools import cache
from pathlib import Path

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

TINY = Path(__file__).resolve().parents[2] / "cluster/assets/tiny"


@cache
def load():
    return AutoTokenizer.from_pretrained(TINY), AutoModelForSequenceClassification.from_pretrained(
        TINY, dtype=torch.float32, attn_implementation="eager"
    )


def encode(row):
    """Return the token ids of a dumped sample, in which only the role names mark the turns."""
    _, *parts = re.split(r"\n(system|user|assistant)\n", f"\n{row['input']}{row['output']}")
    turns = zip(parts[::2], parts[1::2], strict=True)
    chat = [{"role": role, "content": content} for role, content in turns]
    return load()[0].apply_chat_template(chat)["input_ids"]


@torch.no_grad()
def score(row):
    return load()[1](torch.tensor([encode(row)])).logits.item()


@torch.no_grad()
def score_chat(chat):
    tokenizer, model = load()
    return model(**tokenizer.apply_chat_template(chat, return_tensors="pt")).logits.item()
