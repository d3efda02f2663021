"""Checkpoints for a chaos run, with their expected rewards, which are computed offline."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import torch

from cluster.checkpoint import locate
from cluster.config import EngineConfig
from cluster.engine.offline import OfflineScorer
from cluster.errors import RewardError
from cluster.lab.chaos.composite import ADAPTER, compute_total
from cluster.lab.chaos.ledger import ExpectedTotal

HAS_PEFT = find_spec("peft") is not None


class Checkpoint(NamedTuple):
    """A saved model and its expected rewards.

    Attributes:
        user_config: The Replica deployment's `user_config` that loads this checkpoint.
        tensors: The weights, for `update_weights`.
        totals: For each conversation, the expected composite reward and each component's value.
    """

    user_config: dict[str, Any]
    tensors: dict[str, torch.Tensor]
    revision: str
    totals: list[ExpectedTotal]


def create_checkpoint(folder: Path, seed: int, chats: Sequence[Any]) -> Checkpoint:
    """Save a randomly perturbed copy of the built-in model, and compute its rewards for `chats`.

    If peft is installed, a LoRA adapter is saved too.
    """
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    auto: Any = AutoModelForSequenceClassification
    model = auto.from_pretrained(locate("tiny"), dtype=torch.bfloat16)
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        noise = torch.randn(parameter.shape, generator=generator).to(parameter.dtype)
        parameter.data += 0.02 * noise
    model.save_pretrained(folder)
    tokenizer: Any = AutoTokenizer.from_pretrained(locate("tiny"))
    tokenizer.save_pretrained(folder)
    user_config: dict[str, Any] = {"model": str(folder)}
    if HAS_PEFT:
        _save_adapter(auto.from_pretrained(str(folder), dtype=torch.bfloat16), f"{folder}-lora")
        user_config["adapters"] = {ADAPTER: f"{folder}-lora"}
    revision, columns = score_offline(user_config, chats)
    rows = zip((chat[-1]["content"] for chat in chats), *columns, strict=True)
    totals = [compute_total(*row) for row in rows]
    return Checkpoint(user_config, model.state_dict(), revision, totals)


def score_offline(
    user_config: dict[str, Any], chats: Sequence[Any]
) -> tuple[str, list[list[float]]]:
    """Score `chats` in this process, without the service. `user_config` holds engine settings.

    Returns:
        The model's revision, and lists of rewards: first the base model's, then each LoRA
        adapter's.
    """
    config = EngineConfig(**user_config, device="cpu", token_budget=2048)
    scorer = OfflineScorer.load(config)
    columns: list[list[float]] = []
    for adapter in ("", *config.adapters):
        columns.append([])
        for item in scorer.score(chats, adapter):
            if isinstance(item, RewardError):
                raise item
            columns[-1].append(item.reward)
    return scorer.info.revision, columns


def _save_adapter(base: Any, folder: str) -> None:
    """Save a random LoRA adapter whose weights are the same for every `base` model.

    A weight update replaces a replica's base weights but keeps its loaded adapter. The expected
    rewards of all checkpoints must therefore be computed with the same adapter weights.
    """
    import peft

    model = peft.get_peft_model(base, peft.LoraConfig(r=4, target_modules=["q_proj", "v_proj"]))
    generator = torch.Generator().manual_seed(0)
    for name, weight in model.named_parameters():
        if "lora_" in name:
            weight.data.normal_(std=0.1, generator=generator)
    model.save_pretrained(folder)
