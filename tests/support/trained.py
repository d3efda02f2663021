"""Comparison with a trainer's own rewards, and adapters that look as a trainer saves them."""

import math

import pytest
import torch
from support.checkpoints import save_adapter
from transformers import AutoTokenizer

from cluster import EngineConfig
from cluster.engine.parity import NOISE_ULP, SIGNIFICANT_BITS


def configure(model, **settings):
    return EngineConfig(model=str(model), dtype="float32", max_tokens=256, **settings)


def as_trained(rewards):
    """Compare with `rewards` within the float32 tolerance of `verify`."""
    _, exponent = math.frexp(max(map(abs, rewards)))
    tolerance = math.ldexp(NOISE_ULP["float32"], exponent - SIGNIFICANT_BITS["float32"])
    return pytest.approx(rewards, abs=tolerance)


def make_card_of_trl(trainer_tag, version):
    return f"---\ntags:\n- {trainer_tag}\n- trl\n---\n- TRL: {version}\n"


def add_sign_of_trl(folder, name="README.md"):
    """Add the model card or the training_args.bin of TRL's `RewardTrainer`."""
    if name == "README.md":
        (folder / name).write_text(make_card_of_trl("reward-trainer", "1.21.0"))
        return
    from trl import RewardConfig  # Importing it takes seconds.

    torch.save(RewardConfig(use_cpu=True, bf16=False, report_to=[]), folder / name)


def save_eos_adapter(folder, base):
    """Save an adapter with a tokenizer that pads with EOS, and with no sign of its trainer."""
    save_adapter(folder, base, task_type="SEQ_CLS")
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.pad_token = tokenizer.eos_token
    tokenizer.save_pretrained(folder)
    return folder
