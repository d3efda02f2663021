"""Trains SmolLM2-135M-Instruct with TRL's GRPO against the service of rewards.yaml, on a CPU.

That file has the command. An argument sets the number of steps.
"""

import sys
import tempfile

from datasets import Dataset
from trl.trainer.grpo_config import GRPOConfig
from trl.trainer.grpo_trainer import GRPOTrainer

from cluster.integrations.trl import reward_func

COUNTRIES = ["France", "Japan", "Peru", "Kenya", "Norway", "Egypt", "Canada", "India"]
QUESTIONS = [
    "What is the capital of {}?",
    "On which continent is {}? Answer briefly.",
    "What currency does {} use? Answer briefly.",
]

prompts = [[{"role": "user", "content": q.format(c)}] for c in COUNTRIES for q in QUESTIONS]
with tempfile.TemporaryDirectory() as folder:
    config = GRPOConfig(
        output_dir=folder,
        max_steps=int(sys.argv[1]) if sys.argv[1:] else 14,
        per_device_train_batch_size=8,
        num_generations=4,
        max_completion_length=48,
        learning_rate=3e-5,
        lr_scheduler_type="constant",
        gradient_checkpointing=False,
        use_cpu=True,
        bf16=False,
        save_strategy="no",
        logging_steps=1,
        report_to="none",
    )
    GRPOTrainer(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        reward_funcs=reward_func(),
        args=config,
        train_dataset=Dataset.from_dict({"prompt": prompts}),
    ).train()
