"""Runs what `swift rlhf --rlhf_type rm` and `swift export` run."""

import torch
from swift.pipelines import export_main, rlhf_main
from swift.rlhf_trainers import RewardTrainer
from trainers.reward_models.cases import CASES
from trainers.reward_models.toys import PAIRS, SYSTEM, TEMPLATES, save_rows

ARGUMENTS = """
    --rlhf_type rm --model_type llama --check_model false --use_hf true --dataset pairs.jsonl
    --dataset_shuffle false --dataloader_num_workers 0 --learning_rate 1e-2 --max_steps 2
    --per_device_train_batch_size 4 --gradient_accumulation_steps 1 --report_to none
    --add_version false --use_cpu true --torch_dtype float32 --bf16 false --fp16 false
    --gradient_checkpointing false
"""
VARIANTS = {
    "added": ["--new_special_tokens", "[PAD]", "--modules_to_save", "embed_tokens"],
    "system": ["--system", SYSTEM],
    "unprompted": ["--system", ""],
    "renamed": ["--template", "qwen"],
    "plain": ["--use_chat_template", "false"],
}
save = RewardTrainer.save_model


def record_and_save(self, *args, **kwargs):
    batch = self.data_collator([self.train_dataset[i] for i in range(len(PAIRS))])
    with torch.no_grad():
        _, rewards = self.compute_loss(self.model.eval(), batch, return_outputs=True)
    case.record(torch.cat(list(rewards.values())).flatten().tolist())
    return save(self, *args, **kwargs)


RewardTrainer.save_model = record_and_save
rows = [
    {"messages": pair["chosen"], "rejected_response": pair["rejected"][-1]["content"]}
    for pair in PAIRS
]
save_rows("pairs.jsonl", rows)
for case in CASES["swift"]:
    words = [*ARGUMENTS.split(), "--model", case.base, "--output_dir", case.name]
    words += ["--template", TEMPLATES[case.template], "--tuner_type", case.tuning]
    rlhf_main(words + VARIANTS.get(case.variant, []))
    if case.tuning == "lora":
        adapter = f"{case.name}/checkpoint-2"
        export_main(["--adapters", adapter, "--merge_lora", "true", "--output_dir", case.merged])
