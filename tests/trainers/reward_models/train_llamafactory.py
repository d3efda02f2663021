"""Runs what `llamafactory-cli train` with `stage: rm` and `llamafactory-cli export` run."""

import json
from pathlib import Path

import torch
from llamafactory.train.rm.trainer import PairwiseTrainer
from llamafactory.train.tuner import export_model, run_exp
from trainers.reward_models.cases import CASES
from trainers.reward_models.toys import ROWS, save_rows

SETTINGS = {
    "do_train": True,
    "dataset_dir": ".",
    "dataset": "toy",
    "cache_dir": "cache",
    "per_device_train_batch_size": 4,
    "learning_rate": 1e-2,
    "max_steps": 2,
    "report_to": "none",
    "use_cpu": True,
}
COLUMNS = {"prompt": "prompt", "chosen": "chosen", "rejected": "rejected"}
save = PairwiseTrainer.save_model


def record_and_save(self, *args, **kwargs):
    batch = self.data_collator(list(self.train_dataset))
    with torch.no_grad():
        _, (_, *rewards) = self.compute_loss(self.model.eval(), batch, return_outputs=True)
    case.record(torch.cat(rewards).tolist())
    return save(self, *args, **kwargs)


PairwiseTrainer.save_model = record_and_save
save_rows("pairs.jsonl", [dict(zip(COLUMNS, row, strict=True)) for row in ROWS])
dataset = {"file_name": "pairs.jsonl", "ranking": True, "columns": COLUMNS}
Path("dataset_info.json").write_text(json.dumps({"toy": dataset}))
for case in CASES["llamafactory"]:
    model = {
        "stage": "rm",
        "model_name_or_path": case.base,
        "template": case.template,
        "finetuning_type": case.tuning,
    }
    if case.variant == "added":
        model |= {"add_special_tokens": "[PAD]", "resize_vocab": True}
    run_exp(SETTINGS | model | {"output_dir": case.name})
    if case.tuning == "lora":
        export = {"adapter_name_or_path": case.name, "export_dir": case.merged}
        export_model(model | export | {"infer_dtype": "float32"})
