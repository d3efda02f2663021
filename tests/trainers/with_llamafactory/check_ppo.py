"""LLaMA-Factory's PPO, whose own HTTP client calls the service."""

import json

import yaml
from trainers.runs import Run
from trainers.service import serving

STEPS = 4
SETTINGS = {
    "reward_model_type": "api",
    "stage": "ppo",
    "do_train": True,
    "model_name_or_path": "policy",
    "finetuning_type": "full",
    "template": "chatml",
    "dataset_dir": "prompts",
    "dataset": "toy",
    "cache_dir": "cache",
    "max_new_tokens": 16,
    "top_k": 20,
    "per_device_train_batch_size": 8,
    "gradient_accumulation_steps": 2,
    "ppo_epochs": 1,
    "learning_rate": 1e-3,
    "max_steps": STEPS,
    "report_to": "none",
    "output_dir": "out",
    "use_cpu": True,
}


def save_dataset(folder):
    rows = map(json.loads, (folder / "train.jsonl").read_text().splitlines())
    alpaca = [{"instruction": r["prompt"][0]["content"], "input": "", "output": ""} for r in rows]
    (folder / "toy.json").write_text(json.dumps(alpaca))
    (folder / "dataset_info.json").write_text(json.dumps({"toy": {"file_name": "toy.json"}}))


def test_each_sample_gets_its_reward(tmp_path):
    with serving(tmp_path) as service:
        run = Run(service, "ppo", plain=True)
        save_dataset(run.folder / "prompts")
        # Transformers 4 lacks the name that Transformers 5 saves.
        file = run.folder / "policy/tokenizer_config.json"
        file.write_text(file.read_text().replace("TokenizersBackend", "PreTrainedTokenizerFast"))
        settings = SETTINGS | {"reward_model": f"{service.url}/v1/score/evaluation"}
        (run.folder / "ppo.yaml").write_text(yaml.safe_dump(settings))
        run.start_over_http("-m", "trainers.with_llamafactory.train", "ppo.yaml", steps=STEPS)
        run.finish().check()
