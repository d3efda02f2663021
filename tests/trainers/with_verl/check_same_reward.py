"""TRL's GRPOTrainer, verl's reward loop and plain futures get the same rewards from one service."""

import asyncio
import json
import re
from collections import Counter

import numpy as np
import pytest
import ray
import torch
from hydra import compose, initialize_config_module
from support.judge_server import judge_server, said
from trainers import reference, toy
from trainers.reasoning import write_successors
from trainers.service import REPOSITORY, serving
from transformers import AutoTokenizer
from verl import DataProto
from verl.trainer.ppo.reward import load_reward_manager

from cluster import connect, rewards_of

PYTHON = REPOSITORY / ".venv/bin/python"  # verl's environment has no TRL.
[TEMPLATE] = REPOSITORY.glob(".venv/lib/*/site-packages/trl/chat_templates/qwen3_5_think.jinja")
ENDLESS = "Hm, maybe 24. "
UNCLOSED = "Surely 24."
RIGHT = "It is 24."
WRONG = "It is 25."
END = "<|im_end|>"
SUCCESSORS = {
    "\n": {ENDLESS: 1, UNCLOSED: 1, "Easy.": 2},
    UNCLOSED: {END: 1},
    ENDLESS: {ENDLESS: 1},
    "Easy.": {"</think>": 1},
    "</think>": {RIGHT: 1, WRONG: 1},
    RIGHT: {END: 1},
    WRONG: {END: 1},
}
"""Half of the responses never leave their reasoning, which ends with the right number."""
MODEL_WEIGHT = 0.1
JUDGE_WEIGHT = 0.01
SLOW_MACHINE = re.compile("Failed to get queue length|ServeController")
"""Matches Ray's own warnings about slow processes."""


def find_response(asked):
    prompt = asked["messages"][-1]["content"]
    return prompt.rpartition("<response>")[2].partition("</response>")[0].strip()


def compute_reward(prompt, text):
    """Return the total, with the model's part from plain Transformers."""
    _, is_closed, answer = text.partition("</think>")
    turn = {"role": "assistant", "content": "<think>\n" + text.removesuffix(END)}
    quality = reference.score_chat([*prompt, turn])
    style = 7 if is_closed else 1
    return (answer == RIGHT + END) + MODEL_WEIGHT * quality + JUDGE_WEIGHT * style


def train_with_trl(service, monkeypatch):
    """Return the prompt, the token ids and the reward of each rollout."""
    monkeypatch.chdir(service.folder)
    command = [PYTHON, "-m", "trainers.with_trl.same_reward_grpo"]
    variables = {"REWARD_CLUSTER_URL": service.url, "FORK_SERVERS": ""}
    program = service.spawn(command, service.folder / "trainer.log", **variables)
    assert program.wait(900) == 0, program.log
    return json.loads((service.folder / "rollouts.json").read_text())


async def score_with_verl(tokenizer, rollouts):
    """Load the manager as verl's reward loop does, and pass each rollout as its agent loop does."""
    overrides = [
        f"actor_rollout_ref.model.path={tokenizer.name_or_path}",
        "reward.reward_manager.source=importlib",
        "reward.reward_manager.module.path=pkg://cluster.integrations.verl",
        "reward.reward_manager.name=RewardManager",
        "+reward.reward_kwargs.fields=[answer]",
    ]
    with initialize_config_module("verl.trainer.config", version_base=None):
        manager = load_reward_manager(compose("ppo_trainer", overrides), tokenizer)

    async def score(prompt, ids):
        seen = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_dict=False)
        tensors = {"prompts": torch.tensor([seen]), "responses": torch.tensor([ids])}
        row = {"raw_prompt": prompt, "prompt_len": len(seen), "response_len": len(ids)}
        row |= {"answer": "24", "__num_turns__": 2}
        columns = {name: np.array([value]) for name, value in row.items()}
        result = await manager.run_single(DataProto.from_dict(tensors, columns))
        return result["reward_score"]

    return await asyncio.gather(*(score(prompt, ids) for prompt, ids, _ in rollouts))


def score_with_futures(tokenizer, rollouts):
    client = connect()
    futures = []
    for prompt, ids, _ in rollouts:
        seen = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, tokenize=False)
        chat = (seen, tokenizer.decode(ids))
        futures.append(client.score.remote([chat], fields=[{"answer": "24"}]))
    return rewards_of([result for [result] in ray.get(futures)])


def test_finished_cut_off_and_unclosed_reasoning(tmp_path, monkeypatch):
    words = [word for word in SUCCESSORS if word != "\n"]
    toy.save_policy(tmp_path / "policy", words=words, template=TEMPLATE.read_text())
    write_successors(tmp_path / "policy", SUCCESSORS)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "policy")

    with judge_server() as judge:
        judge.replies = [lambda asked: said("Score: 7" if find_response(asked) else "Score: 1")]
        rewards = {
            "quality": {"model": True, "weight": MODEL_WEIGHT},
            "correct": {"rule": {"math": {}}},
            "style": {"judge": {"url": judge.url, "model": "judge"}, "weight": JUDGE_WEIGHT},
        }
        with serving(tmp_path, {"args.rewards": rewards}) as service:
            n_start_chars = len(service.program.log)
            rollouts = train_with_trl(service, monkeypatch)
            by_verl = asyncio.run(score_with_verl(tokenizer, rollouts))
            by_futures = score_with_futures(tokenizer, rollouts)
            service.stop()
            log = service.program.log[n_start_chars:]

    prompts, ids, by_trl = zip(*rollouts, strict=True)
    texts = [tokenizer.decode(each) for each in ids]
    for text, n in Counter(texts).items():
        i = texts.index(text)
        print(f"{n} x {text!r}: TRL {by_trl[i]}, verl {by_verl[i]}, futures {by_futures[i]}")
    finished = {f"Easy.</think>{answer}{END}" for answer in (RIGHT, WRONG)}
    assert set(texts) == {*finished, ENDLESS * 8, UNCLOSED + END}
    assert list(by_trl) == by_verl == by_futures
    assert by_trl == pytest.approx([*map(compute_reward, prompts, texts)], abs=1e-4)
    assert {find_response(asked) for asked in judge.asked} == {"", RIGHT, WRONG}
    warnings = re.findall(r".*\bWARNING\b.*", log)
    assert [line for line in warnings if not SLOW_MACHINE.search(line)] == []
