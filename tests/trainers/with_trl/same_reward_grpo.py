"""Trains against `math` and a judge, and saves each rollout with its rewards under TRL and verl."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import torch
from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer

from cluster.integrations.trl import reward_func
from cluster.integrations.verl import RewardManager

hook = reward_func(fields=["answer"])
rollouts = []


def recorded(prompts, completions, **columns):
    rewards = hook(prompts, completions, **columns)
    rollouts.extend(zip(prompts, columns["completion_ids"], rewards, strict=True))
    return rewards


def score_as_verl(prompt, ids):
    seen = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_dict=False)
    batch = {"prompts": torch.tensor(seen), "responses": torch.tensor(ids)}
    row = {"raw_prompt": prompt, "prompt_len": len(seen), "response_len": len(ids)}
    row |= {"answer": "24", "__num_turns__": 2}
    item = SimpleNamespace(batch=batch, non_tensor_batch=row)
    return asyncio.run(manager.run_single([item]))["reward_score"]


config = GRPOConfig(
    "out",
    max_steps=8,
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

tokenizer = trainer.processing_class
manager = RewardManager({"reward": {"reward_kwargs": {"fields": ["answer"]}}}, tokenizer)
results = [
    {"text": tokenizer.decode(ids), "trl": reward, "verl": score_as_verl(prompt, ids)}
    for prompt, ids, reward in rollouts
]
Path("rollouts.json").write_text(json.dumps(results))
