"""Random chat models and preference pairs, on which the trainers train reward models."""

import json
import sys
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM

REPOSITORY = Path(__file__).resolve().parents[3]
TINY = REPOSITORY / "cluster/assets/tiny"
TEMPLATES = {"llama3": "llama3", "qwen": "qwen2_5"}
SPARE = "<|spare|>"
SYSTEM = "Rate the answer."
ROWS = [
    ("What is 7 + 5?", "It is 12.", "Bananas"),
    ("Name a colour.", "Blue.", "Seven, I would think!"),
    ("Is ice cold?", "Yes, it is.", "No"),
    ("Say hello.", "Hello!", "Go away."),
]


def make_chat(prompt, response):
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": response}]


PAIRS = [
    {"chosen": make_chat(prompt, chosen), "rejected": make_chat(prompt, rejected)}
    for prompt, chosen, rejected in ROWS
]
CHATS = [pair[side] for side in ("chosen", "rejected") for pair in PAIRS]


def read_template(name):
    """Return one of TRL's templates. A trainer's own, older TRL may come first in the path."""
    paths = (Path(folder, "trl/chat_templates", f"{name}.jinja") for folder in sys.path)
    return next(filter(Path.exists, paths)).read_text()


def save_base(folder, template, pad_token=None):
    """Save a language model whose config.json has no pad token, like Llama 3's and Qwen's."""
    text = (TINY / "tokenizer.json").read_text().replace("[PAD]", SPARE)
    text = text.replace("<|end_of_text|>", "<|eom_id|>")  # LLaMA-Factory expects this token.
    settings = {"bos_token": "<|begin_of_text|>", "eos_token": "<|eot_id|>"}
    if template == "qwen":
        settings = {"eos_token": "<|im_end|>"}
        text = json.dumps(json.loads(text) | {"post_processor": None})
        text = text.replace("<|eot_id|>", "<|im_end|>")
        text = text.replace("<|start_header_id|>", "<|im_start|>")
    settings |= {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "chat_template": read_template(TEMPLATES[template]),
        "pad_token": pad_token,
    }
    config = LlamaConfig(
        vocab_size=4096,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.2,
        bos_token_id=0,
        eos_token_id=4,
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(folder)
    (folder / "tokenizer.json").write_text(text)
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return folder


def save_rows(name, rows):
    Path(name).write_text("".join(f"{json.dumps(row)}\n" for row in rows))
