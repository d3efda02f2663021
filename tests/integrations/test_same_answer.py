"""Every hook that has token ids sends the response that verl's manager sends."""

import asyncio
from functools import partial

import pytest
from support.judge_server import judge_server, said
from support.model_free import serve_rewards
from support.rollouts import SAID, SOURCES, make_tokenizer
from support.trainer_forms import (
    FAILED,
    Rollout,
    bind_variables,
    by_async_grpo,
    by_nemo_rl,
    by_online_dpo,
    by_openrlhf,
    by_slime,
    by_swift,
    by_trl,
    by_trl_parsed,
    by_verifiers,
    by_verl_manager,
)

from cluster.integrations import trl
from cluster.rewards.components import Components, Question

pytestmark = pytest.mark.usefixtures("url")
QUICK = ("qwen3_5_think", "gemma4_v5", "mistral_medium_3_5", "gptoss", "llama3_1")
RIGHT_ANSWER = {"exact": 1, "judge": 10}
NO_ANSWER = {"exact": 0, "judge": 1}
NEED_NOTHING = {
    "TRL": by_trl,
    "TRL, async": lambda one: by_trl(one, trl.async_reward_func(failed=FAILED)),
    "TRL, parsed": by_trl_parsed,
    "TRL, text": lambda one: by_trl(one, completion=one.text, prompt=one.seen),
}
NEED_THE_POLICY = {
    "AsyncGRPO": lambda one: by_async_grpo(one, bind_variables(one)),
    "online DPO": lambda one: by_online_dpo(one, bind_variables(one)),
    "verifiers": by_verifiers,
    "OpenRLHF": by_openrlhf,
    "slime": by_slime,
    "slime, messages": lambda one: by_slime(one, prompt=one.asked),
    "slime, no special tokens": partial(by_slime, skips=True),
    "NeMo-RL": by_nemo_rl,
    "ms-swift": by_swift,
}


def list_rollouts(name):
    """Return the rollouts of a template by their endings."""
    rollouts = {
        "finished": Rollout(name, False),
        "after a tool": Rollout(name, False).follow_a_tool(),
    }
    if rollouts["finished"].reasons:
        rollouts["cut off"] = Rollout(name, True)
        rollouts["cut off after a tool"] = Rollout(name, True).follow_a_tool()
    rollouts = {ending: one for ending, one in rollouts.items() if one}
    for one in rollouts.values():
        one.trainer = rollouts["finished"]
    return rollouts


def rate(asked):
    """A judge whose score says what it was shown as the response."""
    shown = asked["messages"][-1]["content"].rpartition("<response>")[2].partition("</response>")[0]
    scores = {"": 1, "36.": 10, SAID["content"]: 10}
    return said(f"Score: {scores.get(shown.strip(), 5)}")


@pytest.fixture
def compute_rewards(scorer):
    """Serve rules and a judge, and return a function that computes them for chats."""
    with judge_server() as judge, asyncio.Runner() as runner:
        judge.replies = [rate]
        rewards = {
            "exact": {"rule": {"exact": {}}},
            "judge": {"judge": {"url": judge.url, "model": "judge"}},
        }
        serve_rewards(scorer, rewards)
        components = Components(scorer.plan)

        def compute(chats):
            fields = {"answer": ["36.", SAID["content"]]}
            questions = [Question(chat, fields, set(rewards)) for chat in chats]
            rows = runner.run(components.compute(questions, None))
            return [{name: c.code or c.value for name, c in row.items()} for row in rows]

        yield compute


@pytest.fixture
def send(scorer):
    """Return a function that gives the chat that a hook sends."""

    def send(hook, one):
        scorer.asked.clear()
        hook(one)
        [chat], *_ = scorer.asked[-1]
        return chat

    return send


@pytest.mark.thorough
@pytest.mark.parametrize(
    "names", [QUICK, pytest.param(sorted({*SOURCES} - {*QUICK}), marks=pytest.mark.slow)]
)
def test_each_hook_with_each_template(names, compute_rewards, send, caplog, monkeypatch, tmp_path):
    wrong = []
    for name in names:
        rollouts = list_rollouts(name)
        make_tokenizer(name).save_pretrained(tmp_path / name)
        setups = {
            "": {"verl's manager": by_verl_manager} | NEED_NOTHING,
            str(tmp_path / name): NEED_THE_POLICY,
        }
        sent = {}
        for policy, hooks in setups.items():
            monkeypatch.setenv("REWARD_CLUSTER_POLICY", policy)
            for label, hook in hooks.items():
                sent |= {(label, ending): send(hook, one) for ending, one in rollouts.items()}

        for (label, ending), rewards in zip(sent, compute_rewards(sent.values()), strict=True):
            if rewards != (NO_ANSWER if ending.startswith("cut off") else RIGHT_ANSWER):
                wrong.append(f"{name} / {label} / {ending}: {rewards}")

    assert not wrong, "\n".join(wrong)
    assert "reasoning" not in caplog.text
