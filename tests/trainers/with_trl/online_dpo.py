"""Trains with TRL's `OnlineDPOTrainer` in a run's folder, and dumps each step's samples."""

import sys
from pathlib import Path

from datasets import Dataset
from trainers.dumps import dump, format_prompt
from transformers import AutoTokenizer
from trl.experimental.online_dpo import OnlineDPOConfig, OnlineDPOTrainer

from cluster.integrations.trl import reward_func


class DumpingTrainer(OnlineDPOTrainer):
    def _calculate_rewards_from_functions(self, prompts, completions, **rest):
        rewards = super()._calculate_rewards_from_functions(prompts, completions, **rest)
        asked = [format_prompt(message["content"]) for [message] in prompts]
        responses = [message["content"] for [message] in completions]
        dump(Path("train"), self.state.global_step + 1, asked, responses, rewards)
        return rewards


config = OnlineDPOConfig(
    "out",
    max_steps=int(sys.argv[1]),
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    max_new_tokens=16,
    top_k=20,
    learning_rate=1e-3,
    report_to="none",
    use_cpu=True,
    bf16=False,
)
DumpingTrainer(
    "policy",
    reward_funcs=reward_func(failed=-5.0),
    args=config,
    train_dataset=Dataset.from_json("prompts/train.jsonl", cache_dir="cache"),
    processing_class=AutoTokenizer.from_pretrained("policy"),
).train()
