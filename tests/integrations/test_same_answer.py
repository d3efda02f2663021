"""In a service without a reward model, every hook finds the answer of verl's manager, or warns."""

import asyncio
from fnmatch import fnmatch
from functools import partial

import pytest
from support.judge_server import judge_server, said
from support.model_free import WARNING, serve_rewards
from support.rollouts import SAID, SOURCES, make_tokenizer
from support.trainer_forms import (
    FAILED,
    Rollout,
    by_async_grpo,
    by_nemo_rl,
    by_online_dpo,
    by_openrlhf,
    by_skyrl,
    by_slime,
    by_swift,
    by_trl,
    by_trl_parsed,
    by_verifiers,
    by_verl_function,
    by_verl_manager,
)

from cluster.data.text import generation
from cluster.integrations import answer_only, trl
from cluster.rewards.components import Components, Question

pytestmark = pytest.mark.usefixtures("url")
QUICK = ("qwen3_5_think", "gemma4_v5", "mistral_medium_3_5", "gptoss", "llama3_1")
RIGHT_ANSWER = {"exact": 1, "judge": 10}
NO_ANSWER = {"exact": 0, "judge": 1}


def by_async_grpo_with_variables(one):
    hook = trl.reward_func(failed=FAILED)
    return by_async_grpo(one, partial(hook, chat_template_kwargs=one.chat_template_kwargs))


NEED_NOTHING = {
    "TRL": by_trl,
    "TRL, async": lambda one: by_trl(one, trl.async_reward_func(failed=FAILED)),
    "TRL, parsed": by_trl_parsed,
    "TRL, text": lambda one: by_trl(one, completion=one.text, prompt=one.seen),
}
NEED_THE_POLICY = {
    "AsyncGRPO": by_async_grpo_with_variables,
    "OpenRLHF": by_openrlhf,
    "slime": by_slime,
    "slime, messages": lambda one: by_slime(one, prompt=one.asked),
    "slime, no special tokens": partial(by_slime, skips=True),
    "NeMo-RL": by_nemo_rl,
    "ms-swift": by_swift,
}
MAY_WARN = {
    "online DPO": by_online_dpo,
    "AsyncGRPO, no variables": by_async_grpo,
    "verl's function": by_verl_function,
    "SkyRL": by_skyrl,
    "verifiers": by_verifiers,
}
"""These hooks cannot always restore the tags. They run with and without a named policy."""

NO_TRACE = "Nothing but special tokens marks the reasoning, and the hook knows no policy."
NO_FRAME = "The service needs `policy` for this templated prompt, and gives an error that says so."
EXCEPTIONS = {
    "mistral_medium_3_5* / *, no policy / *": NO_TRACE,
    "mistral_large_4* / *, no policy / *": NO_TRACE,
    "inkling / *, no policy / *": NO_TRACE,
    "mistral_nemo / TRL, text / after a tool": NO_FRAME,
    "smollm3* / TRL, text / finished": NO_FRAME,
    "gemma4 / TRL, text / after a tool": "Without `policy`, the call stays in the turn's text.",
    "gemma4_v[34789] / TRL, text / after a tool": "The same.",
    "diffusion_gemma / AsyncGRPO, no variables / cut off after a tool": (
        "Only `enable_thinking` makes the prompt open the channel. TRL cannot run this template's "
        "tools, so it takes a dataset whose prompts end with a tool's result."
    ),
}
"""The reason why a hook is neither right nor warns, by `template / hook / ending`."""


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
def send(scorer, caplog):
    """Return a function that gives the chats that a new process sends, and whether it warns."""

    def send(hook, rollouts):
        answer_only._services.clear()
        answer_only._warned.clear()
        generation._warn_about_unmarked_answer.cache_clear()
        caplog.clear()
        chats = []
        for one in rollouts:
            scorer.asked.clear()
            hook(one)
            [chat], *_ = scorer.asked[-1]
            chats.append(chat)
        return chats, WARNING in caplog.text or "counts as part of the answer" in caplog.text

    return send


@pytest.mark.thorough
@pytest.mark.parametrize(
    "names", [QUICK, pytest.param(sorted({*SOURCES} - {*QUICK}), marks=pytest.mark.slow)]
)
def test_each_hook_with_each_template(names, compute_rewards, send, monkeypatch, tmp_path):
    unnamed = {f"{label}, no policy": hook for label, hook in MAY_WARN.items()}
    wrong = []
    for name in names:
        rollouts = list_rollouts(name)
        make_tokenizer(name).save_pretrained(tmp_path / name)
        setups = {
            "": {"verl's manager": by_verl_manager} | NEED_NOTHING | unnamed,
            str(tmp_path / name): NEED_THE_POLICY | MAY_WARN,
        }
        sent = {}
        warned = {}
        for policy, hooks in setups.items():
            monkeypatch.setenv("REWARD_CLUSTER_POLICY", policy)
            for label, hook in hooks.items():
                chats, warned[label] = send(hook, rollouts.values())
                sent |= {(label, end): chat for end, chat in zip(rollouts, chats, strict=True)}

        for (label, ending), rewards in zip(sent, compute_rewards(sent.values()), strict=True):
            is_right = rewards == (NO_ANSWER if ending.startswith("cut off") else RIGHT_ANSWER)
            if label.removesuffix(", no policy") in MAY_WARN:
                keeps_its_tag = "</think>" in rollouts[ending].text
                is_accepted = is_right or (warned[label] and not keeps_its_tag)
            else:
                is_accepted = is_right and not warned[label]
            case = f"{name} / {label} / {ending}"
            if is_accepted == any(fnmatch(case, pattern) for pattern in EXCEPTIONS):
                wrong.append(f"{case}: {rewards}, warned: {warned[label]}")

    assert not wrong, "\n".join(wrong)
