"""Sends responses that the policy sampled through each trainer's dataset and reward code.

Each function yields a name, the rollouts and their rewards.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from trainers.reward_code import calls
from trainers.reward_code.calls import RECIPES, Rollout
from transformers import AutoModelForCausalLM

QUESTIONS = ("What is the capital of Italy?", "What is 7 + 5? Be brief.", "Why is the sky blue?")
OPENINGS = (
    [],
    [{"role": "system", "content": "You are a helpful assistant."}],
    [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello!"}],
)
PROMPTS = [[*start, {"role": "user", "content": q}] for start in OPENINGS for q in QUESTIONS]
Results = Iterator[tuple[str, Sequence[Rollout], list[float]]]


def sample(tokenizer: Any) -> list[Rollout]:
    """Return two rollouts per prompt. Those that reach 24 tokens are cut off."""
    model = AutoModelForCausalLM.from_pretrained(tokenizer.name_or_path, dtype=torch.float32)
    rollouts = []
    torch.manual_seed(0)
    for prompt in PROMPTS * 2:
        asked = tokenizer.apply_chat_template(
            prompt, add_generation_prompt=True, return_tensors="pt"
        )
        [ids] = model.generate(**asked, do_sample=True, max_new_tokens=24).tolist()
        rollouts.append(Rollout(prompt, ids[asked["input_ids"].shape[1] :]))
    return rollouts


def run_openrlhf(policy: Any) -> Results:
    rollouts = sample(policy)
    route = f"{os.environ['REWARD_CLUSTER_URL']}/get_reward"
    single = [each for each in rollouts if len(each.prompt) == 1]
    for name, url in (("hook", str(RECIPES / "openrlhf_reward.py")), ("HTTP", route)):
        for case, selected, templated, max_len in (
            ("chat template", rollouts, True, 4096),
            ("truncated prompt", rollouts, True, 64 + 16),
            ("no chat template", single, False, 4096),
        ):
            rewards = calls.call_openrlhf(selected, policy, url, templated, max_len)
            yield f"{name}, {case}", selected, rewards


def run_slime(policy: Any) -> Results:
    rollouts = sample(policy)
    hook = "cluster.integrations.slime.reward_func"
    yield "hook", rollouts, calls.call_slime(rollouts, policy, Path.cwd(), custom_rm_path=hook)
    remote = {"rm_type": "remote_rm", "rm_url": f"{os.environ['REWARD_CLUSTER_URL']}/get_reward"}
    yield "HTTP", rollouts, calls.call_slime(rollouts, policy, Path.cwd(), **remote)


def run_verl(policy: Any) -> Results:
    rollouts = sample(policy)
    yield "reward manager", rollouts, calls.call_verl(rollouts, policy.name_or_path, Path.cwd())


def run_trl(policy: Any) -> Results:
    yield "GRPO", *calls.train_with_trl(PROMPTS, policy.name_or_path, Path.cwd())
