"""Trains with TRL's `GRPOTrainer`, and saves each rollout with its reward."""

import json
from pathlib import Path

from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer

from cluster.integrations.trl import reward_func

hook = reward_func(fields=["answer"])
rollouts = []


def recorded(prompts, completions, **columns):
    rewards = hook(prompts, completions, **columns)
    rollouts.extend(zip(prompts, columns["completion_ids"], rewards, strict=True))
    return rewards


config = GRPOConfig(
    "out",
    max_steps=4,
    max_completion_length=8,
    num_generations=8,
    per_device_train_batch_size=16,
    learning_rate=1e-4,
    use_cpu=True,
    bf16=False,
)
questions = [f"What is {n} + {24 - n}?" for n in range(16)]
rows = [{"prompt": [{"role": "user", "content": each}], "answer": "24"} for each in questions]
trainer = GRPOTrainer("policy", recorded, config, Dataset.from_list(rows))
trainer.train()
Path("rollouts.json").write_text(json.dumps(rollouts))
