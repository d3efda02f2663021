"""Hooks that know the policy read its text themselves. The expected ids are Transformers'."""

import asyncio
import os
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import yaml
from support.public_templates import answer, system, user
from support.rollouts import CALL, RESULT, TOOLS, WEATHER, generate, make_tokenizer, render
from support.serve_command import python

from cluster import ChatWithTools, OfflineScorer
from cluster.config import EngineConfig
from cluster.data.text.tools_as_text import write_tools_as_text
from cluster.encoding.tokenizer import load_tokenizer
from cluster.errors import InvalidInput
from cluster.integrations import nemo_rl, openrlhf, slime, trl, verl

pytestmark = pytest.mark.usefixtures("url")
UNKNOWN = "inkling"
"""A template that no built-in frame reads."""


@pytest.fixture(scope="module")
def policy(tmp_path_factory):
    def save(name):
        folder = tmp_path_factory.mktemp(name)
        make_tokenizer(name).save_pretrained(folder)
        return str(folder)

    return save


@pytest.fixture
def expected(reward):
    tokenizer = load_tokenizer(EngineConfig(model="tiny"))
    return lambda chat: reward(tokenizer.apply_chat_template(chat, return_dict=False))


def slime_sample(prompt, response, **more):
    fields = {"label": None, "metadata": {}, "loss_mask": None} | more
    return SimpleNamespace(prompt=prompt, response=response, **fields)


def by_slime(folder, samples, func=slime.reward_func):
    return asyncio.run(func(SimpleNamespace(hf_checkpoint=folder), samples))


def test_each_hook_takes_the_policy(policy, expected, monkeypatch):
    folder = policy(UNKNOWN)
    prompt, response, [chat] = generate(UNKNOWN, "system")
    wanted = pytest.approx(expected(chat.messages))

    with pytest.raises(InvalidInput, match="set `policy`"):
        openrlhf.reward_func([prompt + response], [prompt], [""])

    func = openrlhf.reward_func_of(policy=folder)
    assert func([prompt + response], [prompt], [""])["rewards"].item() == wanted

    assert by_slime(folder, slime_sample(prompt, response)) == wanted
    assert by_slime(folder, [slime_sample(prompt, response)] * 2) == [wanted] * 2

    step = nemo_rl.RewardModel({"policy": folder}).step([[user(prompt), answer(response)]], [{}])
    assert step.rewards.item() == wanted

    info = {"prompt": prompt}
    assert verl.compute_score_sync("", response, None, info, policy=folder)["score"] == wanted

    monkeypatch.setenv("REWARD_CLUSTER_POLICY", folder)
    assert trl.reward_cluster([prompt], [response]) == [wanted]


def test_labels_and_metadata_reach_the_rules(policy, scorer):
    prompt, response, _ = generate("qwen2_5", "plain")
    func = slime.reward_func_of(fields=["topic"])
    sample = slime_sample(prompt, response, label="36", metadata={"topic": "math", "other": 1})
    by_slime(policy("qwen2_5"), sample, func)
    openrlhf.reward_func([prompt + response], [prompt], ["36"])
    labels = {"label": "36", "answer": "36"}
    assert scorer.rows == [[{"topic": "math", **labels}], [labels]]


class Batch:
    """The parts of verl's `DataProto` that a reward manager uses."""

    def __init__(self, tokenizer, prompt, response, **columns):
        left, right = ([tokenizer.pad_token_id] * n for n in (3, 4))
        prompt = tokenizer.encode(prompt)
        response = tokenizer.encode(response)
        mask = [0] * 3 + [1] * len(prompt + response) + [0] * 4
        rows = {"prompts": left + prompt, "responses": response + right, "attention_mask": mask}
        self.batch = {name: torch.tensor([row]) for name, row in rows.items()}
        self.columns = columns

    def __len__(self):
        return 1

    def __getitem__(self, i):
        tensors = {name: rows[i] for name, rows in self.batch.items()}
        return SimpleNamespace(batch=tensors, non_tensor_batch=self.columns)


def by_manager(name, prompt, response, settings=None, **columns):
    tokenizer = make_tokenizer(name)
    manager = verl.RewardManager({"reward": {"reward_kwargs": settings}}, tokenizer, None)
    return asyncio.run(manager.run_single(Batch(tokenizer, prompt, response, **columns)))


@pytest.mark.parametrize("name", ["qwen2_5", "glm4moe", "gptoss"])
def test_verls_manager_scores_the_prompt_that_the_policy_saw(name, expected):
    prompt, response, [chat, *_] = generate(name, "system")
    columns = {"raw_prompt": np.array(chat.messages[:-1]), "extra_info": {"question": "Other?"}}
    found = by_manager(name, prompt, response, __num_turns__=2, **columns)
    wanted = expected(chat.messages)
    assert found == {"reward_score": wanted, "reward_extra_info": {"score": wanted}}


@pytest.mark.parametrize(
    ("columns", "step"),
    [
        ({}, None),
        ({"global_steps": np.int64(7), "tool_extra_fields": {"global_steps": 4}}, 7),
        ({"tool_extra_fields": {"global_steps": 6}}, 7),
        ({"tool_extra_fields": {"global_steps": None}}, None),
    ],
)
def test_verls_hooks_send_the_step_that_verl_logs(columns, step, scorer):
    prompt, response, [chat, *_] = generate("qwen2_5", "plain")
    by_manager("qwen2_5", prompt, response, raw_prompt=chat.messages[:-1], **columns)
    if "global_steps" not in columns:
        info = {"prompt": "Hi", **columns.get("tool_extra_fields", {})}
        verl.compute_score_sync("", "Hello", None, info)
    assert set(scorer.steps) == {step}


def test_verls_manager_reports_components_and_failures():
    prompt, _, [chat] = generate("qwen2_5", "plain")
    settings = {"components": ["correct"], "fields": ["ground_truth"], "failed": -3.0}
    columns = {"raw_prompt": chat.messages[:-1], "reward_model": {"ground_truth": "36"}}
    right = by_manager("qwen2_5", prompt, "36<|im_end|>", settings, **columns)
    assert right["reward_extra_info"]["correct"] == 1
    assert by_manager("qwen2_5", prompt, "word " * 9000, settings, **columns)["reward_score"] == -3
    with pytest.raises(InvalidInput, match="raw_prompt"):
        by_manager("qwen2_5", prompt, "36")


def test_the_recipe_for_verl_rewards_every_sample(url, expected):
    recipe = Path(__file__).parents[2] / "ops/examples/recipes/verl_ppo.yaml"
    reward = yaml.safe_load(recipe.read_text())["reward"]
    module = reward["reward_manager"]["module"]["path"]
    name = reward["reward_manager"]["name"]
    assert resolve_name(f"{module.removeprefix('pkg://')}:{name}") is verl.RewardManager
    prompt, response, [chat] = generate("qwen2_5", "plain")
    settings = reward["reward_kwargs"] | {"url": url}
    before = chat.messages[:-1]
    found = [
        by_manager("qwen2_5", prompt, text, settings, raw_prompt=before)["reward_score"]
        for text in (response, "word " * 9000)
    ]
    assert found == [expected(chat.messages), -30]


def test_verls_manager_puts_the_reward_on_the_last_token():
    tokenizer = make_tokenizer("qwen2_5")
    batch = Batch(tokenizer, "Hi", "It is 36.")
    scores = verl.RewardManager.assemble_rm_scores(batch, [1.5])
    assert scores.tolist() == [[0] * (len(tokenizer.encode("It is 36.")) - 1) + [1.5] + [0] * 4]


def test_a_tool_rollout_gets_one_reward_from_every_entry_point(policy, scorer, expected):
    tokenizer = make_tokenizer("qwen2_5")
    before = [system("Be brief."), WEATHER]
    prompt = render(tokenizer, ChatWithTools(before, TOOLS), add_generation_prompt=True)
    whole = render(tokenizer, ChatWithTools([*before, CALL, RESULT, answer("No.")], TOOLS))
    response = whole.removeprefix(prompt)
    found = by_manager("qwen2_5", prompt, response, raw_prompt=before, __num_turns__=4)
    structured, as_text = (request[0][0] for request in scorer.asked)
    assert structured == ChatWithTools([*before, CALL, RESULT, answer("No.")], TOOLS)
    # The built-in model's template knows no tools.
    assert [message["role"] for message in as_text] == ["system", *["user", "assistant"] * 2]
    assert found["reward_score"] == expected(as_text)
    sample = slime_sample(prompt, response, loss_mask=[1, 1, 0, 0, 1])
    assert by_slime(policy("qwen2_5"), sample) == found["reward_score"]


def test_nemo_rl_keeps_the_tools_of_an_episode(policy, scorer):
    prompt, _, _ = generate("qwen2_5", "tool call")
    turns = [answer("Which Rome?"), user("In Italy."), answer("No.")]
    nemo_rl.RewardModel({"policy": policy("qwen2_5")}).step([[user(prompt), *turns]], [{}])
    assert scorer.asked[0][0][0] == ChatWithTools([WEATHER, *turns], TOOLS)


@pytest.mark.slow
def test_threads_that_load_a_policy_at_once_share_one_converter():
    program = """
from concurrent.futures import ThreadPoolExecutor
from cluster.integrations.policy_text import find_converter
print(len(set(ThreadPoolExecutor(8).map(find_converter, ["tiny"] * 8))))
"""
    assert python("-c", program, env=os.environ).split()[-1] == "1"


def test_a_scorer_without_fields_gets_a_response_with_a_tool_call(policy):
    prompt = render(
        make_tokenizer("qwen2_5"), ChatWithTools([WEATHER], TOOLS), add_generation_prompt=True
    )
    response = '<tool_call>\n{"name": "f", "arguments": {"a": "x"}}\n</tool_call><|im_end|>'
    scorer = OfflineScorer.load(EngineConfig(model="tiny", device="cpu", dtype="float32"))
    func = openrlhf.reward_func_of(scorer, policy=policy("qwen2_5"))

    rewards = func([prompt + response], [prompt], [None])["rewards"]

    call = {"type": "function", "function": {"name": "f", "arguments": {"a": "x"}}}
    chat = ChatWithTools([WEATHER, answer("", tool_calls=[call])], TOOLS)
    [wanted] = scorer.score([write_tools_as_text(chat)])
    assert rewards.item() == pytest.approx(wanted.reward)
