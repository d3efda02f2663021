"""Trains with the guide's recipe for TRL, and dumps the service's rewards from TRL's own log."""

from pathlib import Path

import pandas as pd
from datasets import Dataset
from trainers.dumps import dump, format_prompt
from trl import GRPOConfig, GRPOTrainer

from cluster.integrations.trl import reward_func


def is_even(completions, **_):
    return [float(message["content"][-1] in "02468") for [message] in completions]


config = GRPOConfig(
    "out",
    max_steps=12,
    logging_steps=1,
    log_completions=True,
    num_completions_to_print=1,
    max_completion_length=16,
    num_generations=8,
    per_device_train_batch_size=16,
    learning_rate=1e-4,
    use_cpu=True,
    bf16=False,
)
prompts = Dataset.from_json("prompts/train.jsonl", cache_dir="cache")
GRPOTrainer("policy", [is_even, reward_func(failed=-5.0)], config, prompts).train()
for step, rows in pd.read_parquet("out/completions").groupby("step"):
    asked = [format_prompt(message["content"]) for [message] in rows["prompt"]]
    responses = [message["content"] for [message] in rows["completion"]]
    dump(Path("train"), step, asked, responses, rows["reward_cluster"])
