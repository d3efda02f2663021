"""Writes a trainer's log of a two-step run, and in NAME.seen.json what its reward functions got.

Run `python record.py NAME` with that trainer installed and `tests` in PYTHONPATH:

    trl, trl-weighted    TRL 1.20.0, GRPO
    trl-text             TRL 0.29.1, GRPO
    ms-swift             ms-swift 4.6.0, GRPO
    verl                 verl 0.10.0; only its logging function runs, on the rollouts of `trl`
"""

import json
import shutil
import sys
import tempfile
from pathlib import Path

from trainers.toy import save_policy

HERE = Path(__file__).parent
PROMPTS = [
    [{"role": "system", "content": "Be brief."}, {"role": "user", "content": f"What is {n} + 5?"}]
    for n in range(4)
]
seen = []


def get_texts(completions):
    return [each if isinstance(each, str) else each[0]["content"] for each in completions]


def capitals(completions, **_):
    return [float(sum(map(str.isupper, text))) for text in get_texts(completions)]


def context(completions, trainer_state, prompts=None, messages=None, **_):
    """Count digits. Its name is also that of a column which rows may not have."""
    texts = get_texts(completions)
    rewards = [float(sum(map(str.isdigit, text))) for text in texts]
    prompts = prompts or [chat[:-1] for chat in messages]
    for prompt, text, *parts in zip(prompts, texts, capitals(texts), rewards, strict=True):
        step = trainer_state.global_step + 1
        seen.append({"step": step, "prompt": prompt, "response": text, "rewards": parts})
    return rewards


def run_trl(name, work):
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    config = GRPOConfig(
        output_dir=work / "out",
        max_steps=2,
        num_generations=4,
        per_device_train_batch_size=8,
        max_completion_length=12,
        generation_kwargs={"suppress_tokens": [0, 1]},
        reward_weights=[1.0, 5.0] if name == "trl-weighted" else None,
        log_completions=True,
        logging_steps=1,
        use_cpu=True,
        bf16=False,
    )
    dataset = Dataset.from_dict({"prompt": PROMPTS})
    GRPOTrainer(str(work / "policy"), [capitals, context], config, dataset).train()
    shutil.copytree(work / "out/completions", HERE / name, dirs_exist_ok=True)


def run_swift(name, work):
    from swift.arguments import RLHFArguments
    from swift.pipelines import rlhf_main
    from swift.rewards import ORM, orms

    for function in (capitals, context):
        name_ = function.__name__
        orms[name_] = type(name_, (ORM,), {"__call__": staticmethod(function)})
    (work / "train.jsonl").write_text("\n".join(json.dumps({"messages": p}) for p in PROMPTS))
    arguments = RLHFArguments(
        rlhf_type="grpo",
        reward_funcs=["capitals", "context"],
        model=str(work / "policy"),
        model_type="llama",
        template="chatml",
        tuner_type="full",
        check_model=False,
        dataset=[str(work / "train.jsonl")],
        dataloader_num_workers=0,
        output_dir=str(work / "out"),
        add_version=False,
        max_steps=2,
        num_generations=4,
        per_device_train_batch_size=8,
        gradient_accumulation_steps=1,
        max_completion_length=12,
        log_completions=True,
        logging_steps=1,
        report_to=["none"],
        use_cpu=True,
        torch_dtype="float32",
        bf16=False,
        fp16=False,
    )
    rlhf_main(arguments)
    (HERE / name).mkdir(exist_ok=True)
    shutil.copy(work / "out/completions.jsonl", HERE / name)


def run_verl(name, work):
    from transformers import AutoTokenizer
    from verl.trainer.ppo.v1.trainer_base import PPOTrainer

    tokenizer = AutoTokenizer.from_pretrained(work / "policy")
    seen.extend(json.loads((HERE / "trl.seen.json").read_text()))
    for step in (1, 2):
        rows = [row for row in seen if row["step"] == step]
        prompts = [row["prompt"] for row in rows]
        ids = tokenizer.apply_chat_template(prompts, add_generation_prompt=True, return_dict=False)
        inputs = tokenizer.batch_decode(ids, skip_special_tokens=True)
        outputs = [row["response"] for row in rows]
        scores = [sum(row["rewards"]) for row in rows]
        extra = {"capitals": [row["rewards"][0] for row in rows]}
        gts = [None] * len(rows)
        PPOTrainer._write_generations(inputs, outputs, gts, scores, extra, HERE / name, step)


if __name__ == "__main__":
    name = sys.argv[1]
    with tempfile.TemporaryDirectory() as folder:
        save_policy(Path(folder, "policy"))
        {"ms-swift": run_swift, "verl": run_verl}.get(name, run_trl)(name, Path(folder))
    lines = ",\n".join(map(json.dumps, seen))
    (HERE / f"{name}.seen.json").write_text(f"[{lines}]\n")
