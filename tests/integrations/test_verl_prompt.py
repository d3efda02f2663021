"""Only the policy's words are its response, wherever verl cuts an overlong prompt."""

import copy
from itertools import product
from types import SimpleNamespace
from unittest.mock import ANY

import pytest
import torch
from support.http import made_score
from support.public_templates import answer, user
from support.rollouts import TOOLS, make_tokenizer

from cluster import ChatWithTools
from cluster.integrations import verl
from cluster.integrations.service import HookService

pytestmark = pytest.mark.usefixtures("url")
CHAT = [user("What is 6 + 6?"), answer("It is \\boxed{12} of course."), user("And 7 + 5?")]
SAID = "I do not know."
CUTS = {
    "left": lambda ids, n: ids[-n:],
    "right": lambda ids, n: ids[:n],
    "middle": lambda ids, n: ids[: n // 2] + ids[n // 2 - n :],
}


@pytest.fixture
def read(monkeypatch):
    """Return a function that gives the chat which `RewardManager` sends for a prompt's ids."""
    sent = []

    async def record(_, readings, **__):
        sent.extend(readings)
        return [made_score(0.0)]

    monkeypatch.setattr(HookService, "score_async", record)

    async def run(manager, tokenizer, prompt_ids, response=SAID, messages=CHAT):
        ids = tokenizer.encode(response)
        batch = {"prompts": torch.tensor(prompt_ids), "responses": torch.tensor(ids)}
        row = {"raw_prompt": messages, "prompt_len": len(prompt_ids), "response_len": len(ids)}
        item = SimpleNamespace(batch=batch, non_tensor_batch=row | {"__num_turns__": 2})
        await manager.run_single([item])
        reading = sent.pop()
        if isinstance(reading, Exception):
            raise reading
        chat = reading.chat
        return chat if isinstance(chat, ChatWithTools) else ChatWithTools(chat)

    return run


def build(tokenizer, limit=ANY):
    """Return a manager. By default, every prompt has the length at which verl cuts."""
    config = {"reward": {}, "actor_rollout_ref": {"rollout": {"prompt_length": limit}}}
    return verl.RewardManager(config, tokenizer)


def slow(name):
    return pytest.param(name, marks=pytest.mark.slow)


def render(tokenizer, tools=None):
    return tokenizer.apply_chat_template(CHAT, tools, tokenize=False, add_generation_prompt=True)


@pytest.mark.parametrize("tools", [None, TOOLS], ids=["plain", "tools"])
@pytest.mark.parametrize(
    "name", ["qwen2_5", *map(slow, ("qwen3", "qwen3_5_nothink", "llama3_1", "gptoss"))]
)
async def test_a_cut_adds_nothing_to_the_response(read, name, tools):
    tokenizer = make_tokenizer(name)
    ids = tokenizer.encode(render(tokenizer, tools))
    manager = build(tokenizer)
    for side, limit in product(CUTS, range(len(ids), 0, -len(ids) // 25)):
        chat = await read(manager, tokenizer, CUTS[side](ids, limit))
        *earlier, last = chat.messages
        assert earlier == CHAT, (side, limit)
        assert last["content"].removeprefix("<think>").lstrip() == SAID, (side, limit)


async def test_an_answer_before_a_final_tool_result_is_no_prefill(read):
    tokenizer = make_tokenizer("qwen2_5")
    messages = [*CHAT[:2], {"role": "tool", "content": "12"}]
    ids = tokenizer.encode(render(tokenizer).partition(" of course")[0])
    chat = await read(build(tokenizer), tokenizer, ids, messages=messages)
    assert chat.messages[-1] == answer(SAID)


async def test_a_readable_prompt_keeps_its_tools_but_not_an_earlier_answer(read):
    tokenizer = make_tokenizer("qwen2_5")
    whole = render(tokenizer, TOOLS)
    for text in (whole, whole.partition(" of course")[0]):
        ids = tokenizer.encode(text)
        chat = await read(build(tokenizer, len(ids)), tokenizer, ids)
        assert list(chat.tools) == TOOLS
        assert list(chat.messages) == [*CHAT, answer(SAID)]


@pytest.mark.parametrize("ending", ["<think>\n", "<think>\nSix and six make"])
@pytest.mark.parametrize("n_cut", [0, 2])
async def test_reasoning_that_the_prompt_has_opened_stays_reasoning(read, ending, n_cut):
    tokenizer = make_tokenizer("qwen3")
    before_first_answer = render(tokenizer, TOOLS).partition("It is")[0]
    ids = tokenizer.encode(before_first_answer + ending)[n_cut:]
    chat = await read(build(tokenizer), tokenizer, ids, f"Hm.</think>{SAID}")
    assert chat.messages[-1]["content"].replace("\n", "") == f"<think>Hm.</think>{SAID}"


@pytest.mark.parametrize(("n_cut", "n_spare"), [(0, 1), (0, 0), (2, 0)])
async def test_a_prefill_after_the_last_question_stays(read, n_cut, n_spare):
    tokenizer = make_tokenizer("qwen2_5")
    ids = tokenizer.encode(render(tokenizer) + "Well. ")[n_cut:]
    chat = await read(build(tokenizer, len(ids) + n_spare), tokenizer, ids)
    assert chat.messages[-1] == answer(f"Well. {SAID}")


async def test_a_prefill_after_empty_reasoning_stays(read):
    tokenizer = make_tokenizer("qwen3")
    ids = tokenizer.encode(render(tokenizer) + "<think>\n\n</think>\n\nWell. ")
    chat = await read(build(tokenizer), tokenizer, ids)
    assert chat.messages[-1] == answer(f"Well. {SAID}")


@pytest.mark.parametrize("n_cut", [0, 2])
async def test_a_final_answer_that_the_policy_continues_stays_its_prefill(read, n_cut):
    tokenizer = make_tokenizer("qwen2_5")
    messages = [*CHAT, answer("Well. ")]
    ids = tokenizer.encode(render(tokenizer) + "Well. ")[n_cut:]
    chat = await read(build(tokenizer), tokenizer, ids, messages=messages)
    assert chat.messages[-1] == answer(f"Well. {SAID}")


@pytest.mark.parametrize("n_cut", [0, 2])
async def test_the_templates_own_prefill_stays(read, n_cut):
    tokenizer = copy.deepcopy(make_tokenizer("qwen2_5"))
    tokenizer.chat_template += "{% if add_generation_prompt %}Well. {% endif %}"
    ids = tokenizer.encode(render(tokenizer))[n_cut:]
    chat = await read(build(tokenizer), tokenizer, ids)
    assert chat.messages[-1] == answer(f"Well. {SAID}")
    assert chat == await read(build(tokenizer, limit=None), tokenizer, ids)
