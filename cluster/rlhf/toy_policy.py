"""A tiny demo policy and synthetic prompts, for `policy: generated` and `prompts: generated`."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import torch

from cluster.checkpoint import locate
from cluster.data.files.groups import Prompt
from cluster.data.files.jsonl import atomic_folder
from cluster.rlhf.config import SftConfig
from cluster.rlhf.policy import Example, Policy, fine_tune
from cluster.rlhf.toy_preferences import Split, generated_groups, of_each

GENERATED = "generated"
N_GENERATED_PROMPTS = 1000
"""Number of synthetic training prompts in a run with `prompts: generated`."""


def starting_policy(policy: str, folder: Path, seed: int) -> str:
    """Return the Hub id or folder of the initial policy.

    The special value `generated` selects a tiny demo policy in `folder/start`, which is created on
    first use.
    """
    if policy != GENERATED:
        return policy
    path = folder / "start"
    if not path.exists():
        made = make_policy(seed)
        with atomic_folder(path) as temp:
            made.save(temp)
    return str(path)


def make_policy(
    seed: int = 0, groups_per_kind: int = 125, epochs: int = 2, lr: float = 1e-3
) -> Policy:
    """Create a tiny policy for trying out the training algorithms.

    The policy is fine-tuned on both good and bad synthetic responses, so that training on rewards
    can improve it. Its body is initialized from the built-in reward model `tiny`, and its language
    model head is new.
    """
    policy = _create_untrained_policy(seed)
    fine_tune(
        policy, _generate_examples(groups_per_kind, seed), SftConfig(lr=lr, epochs=epochs), seed
    )
    return policy


def prompts(split: Split, number: int, seed: int) -> list[Prompt]:
    """Generate `number` synthetic prompts, evenly spread over the synthetic tasks."""
    each = -(-number // len(of_each(1)))
    groups = generated_groups(split, of_each(each), seed)
    result = [Prompt(i, group.prompt) for i, group in enumerate(groups, 1)]
    Random(seed).shuffle(result)
    return result[:number]


def _generate_examples(groups_per_kind: int, seed: int) -> list[Example]:
    random = Random(seed)
    return [
        (group.prompt, random.choice(group.responses))
        for group in generated_groups("train", of_each(groups_per_kind), seed)
    ]


def _create_untrained_policy(seed: int) -> Policy:
    from transformers import (
        AutoModelForSequenceClassification,
        AutoTokenizer,
        LlamaConfig,
        LlamaForCausalLM,
    )

    folder = Path(locate("tiny"))
    reward_model: Any = AutoModelForSequenceClassification.from_pretrained(
        folder, dtype=torch.float32
    )
    config: Any = LlamaConfig.from_pretrained(folder)
    config.architectures = None
    config.dtype = torch.float32
    config.use_cache = True
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        module: Any = LlamaForCausalLM(config)
    module.model.load_state_dict(reward_model.model.state_dict())
    return Policy(module, AutoTokenizer.from_pretrained(folder))
