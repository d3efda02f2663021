"""Trains reward models with TRL's `RewardTrainer`."""

from pathlib import Path

import torch
from datasets import Dataset
from peft import AutoPeftModelForSequenceClassification, LoraConfig
from trainers.reward_models.cases import CASES
from trainers.reward_models.toys import PAIRS, save_base
from transformers import AutoModelForSequenceClassification, AutoTokenizer
from trl import RewardConfig, RewardTrainer


def train(folder, base, *, lora=True, pad_token=None, pairs=PAIRS, unseen=PAIRS, **settings):
    """Train and save a model. Return its rewards for the chosen, then the rejected of `unseen`."""
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(base)
    model = AutoModelForSequenceClassification.from_pretrained(
        str(base), num_labels=1, dtype=torch.float32
    )
    if pad_token and tokenizer.add_special_tokens({"pad_token": pad_token}):
        model.resize_token_embeddings(len(tokenizer))
    defaults = {"max_steps": 2, "learning_rate": 1e-2, "gradient_checkpointing": False}
    trainer = RewardTrainer(
        model,
        RewardConfig(str(folder), use_cpu=True, bf16=False, report_to=[], **defaults | settings),
        train_dataset=Dataset.from_list(pairs),
        eval_dataset=Dataset.from_list(unseen),
        processing_class=tokenizer,
        peft_config=LoraConfig(task_type="SEQ_CLS") if lora else None,
    )
    trainer.train()
    trainer.model.eval()
    with torch.no_grad():
        batches = [trainer.model(**each).logits for each in trainer.get_eval_dataloader()]
    trainer.save_model()
    return torch.cat([logits.view(2, -1) for logits in batches], dim=1).flatten().tolist()


def merge(adapter, folder):
    """Merge a saved adapter into a fresh copy of its base."""
    model = AutoPeftModelForSequenceClassification.from_pretrained(adapter, num_labels=1)
    model.merge_and_unload().save_pretrained(folder)
    AutoTokenizer.from_pretrained(adapter).save_pretrained(folder)


if __name__ == "__main__":
    donor = save_base(Path("donor"), "qwen")
    variants = {"added": {"pad_token": "[PAD]"}, "cloned": {"chat_template_path": str(donor)}}
    for case in CASES["trl"]:
        is_lora = case.tuning == "lora"
        case.record(train(case.name, case.base, lora=is_lora, **variants.get(case.variant, {})))
        if is_lora:
            merge(case.name, case.merged)
