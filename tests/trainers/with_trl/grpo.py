"""Trains with TRL's GRPO until a SIGTERM, and dumps each step's samples. It waits at gates."""

import time
from pathlib import Path

from datasets import Dataset
from trainers.dumps import dump, format_prompt
from trl import GRPOConfig, GRPOTrainer

from cluster.integrations.trl import reward_func


class DumpingTrainer(GRPOTrainer):
    def _calculate_rewards(self, inputs, prompts, completions, *rest):
        step = self.state.global_step + 1
        Path(f"gates/{step}.reached").touch()
        while Path(f"gates/{step}").exists():
            time.sleep(0.1)
        rewards = super()._calculate_rewards(inputs, prompts, completions, *rest)
        asked = [format_prompt(message["content"]) for [message] in prompts]
        responses = [message["content"] for [message] in completions]
        dump(Path("train"), step, asked, responses, rewards)
        return rewards


config = GRPOConfig(
    "out",
    max_steps=10_000,
    save_strategy="no",
    enable_jit_checkpoint=True,
    per_device_train_batch_size=16,
    num_generations=4,
    max_completion_length=16,
    top_k=20,
    learning_rate=1e-3,
    report_to="none",
    use_cpu=True,
    bf16=False,
)
prompts = Dataset.from_json("prompts/train.jsonl", cache_dir="cache")
DumpingTrainer("policy", reward_func(failed=-5.0), config, prompts).train()
