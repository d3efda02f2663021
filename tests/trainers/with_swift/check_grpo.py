"""`swift rlhf` trains with GRPO and the documented plugin. No part of ms-swift is replaced."""

import json
import re
from statistics import fmean
from types import SimpleNamespace

import pytest
from trainers.dumps import dump, format_prompt
from trainers.history import check_steps
from trainers.reward_code.documented import read_arguments, read_blocks
from trainers.runs import Run
from trainers.service import serving

STEPS = 4
SIZES = f"""
    --model policy --model_type llama --template chatml --tuner_type full --check_model false
    --use_hf true --dataset train.jsonl --val_dataset test.jsonl --dataloader_num_workers 0
    --num_generations 4 --max_completion_length 16 --top_k 20 --learning_rate 1e-3
    --max_steps {STEPS} --per_device_train_batch_size 8 --gradient_accumulation_steps 2
    --per_device_eval_batch_size 16 --eval_steps 2 --logging_steps 1 --log_completions true
    --report_to none --output_dir out --add_version false --use_cpu true --torch_dtype float32
    --bf16 false --fp16 false --gradient_checkpointing false
"""


def read(file):
    return list(map(json.loads, file.read_text().splitlines()))


def save_datasets(folder):
    for name, n_rows, mark in (("train", None, {}), ("test", 4, {"reward_phase": "eval"})):
        rows = read(folder / f"prompts/{name}.jsonl")[:n_rows]
        lines = (json.dumps({"messages": row["prompt"]} | mark) for row in rows)
        (folder / f"{name}.jsonl").write_text("\n".join(lines))


def dump_completions(folder):
    """Dump the table that ms-swift writes for each entry of its log, and compare the two."""
    tables = read(folder / "out/completions.jsonl")
    entries = read(folder / "out/logging.jsonl")
    for table, entry in zip(tables, entries, strict=False):
        kind, metric = (
            ("validation", "eval_reward") if "eval_reward" in entry else ("train", "reward")
        )
        if metric in entry:
            rewards = table["RewardCluster"]
            assert fmean(rewards) + fmean(table["Format"]) == pytest.approx(entry[metric], abs=1e-4)
            questions = (re.search(r"(?s)user\n(.*?)<\|im_end\|>", p)[1] for p in table["prompt"])
            prompts = map(format_prompt, questions)
            dump(folder / kind, table["step"][0], prompts, table["completion"], rewards)


def test_each_sample_gets_its_reward_and_step(tmp_path):
    plugin, command = read_blocks("ms-swift", SimpleNamespace(name_or_path="policy"))
    _, *arguments = read_arguments(command)
    with serving(tmp_path) as service:
        run = Run(service, "grpo", plain=True)
        save_datasets(run.folder)
        (run.folder / "plugin.py").write_text(plugin)
        run.start_over_http("-m", "swift.cli.main", *arguments, *SIZES.split(), steps=STEPS)
        dump_completions(run.finish().folder)
        run.check(validated=[2, 4], n_validation=16)
        check_steps(run)
        check_steps(run, "validation")
