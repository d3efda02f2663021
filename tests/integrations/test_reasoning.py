"""With `answer_only`, each hook rates the answer and substitutes cut-off reasoning."""

import asyncio
from functools import cache, partial

import pytest
from support.public_templates import answer
from support.rollouts import ASKED, CALL, REASONING, RESULT, SOURCES, generate, make_tokenizer
from support.trainer_forms import (
    FAILED,
    Rollout,
    bind_variables,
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
    by_verl_manager,
)

from cluster import EngineConfig, HttpClient
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ConfigError
from cluster.integrations import trl, verifiers
from cluster.integrations.service import HookService

OPENS = "qwen3_5_think"
QUICK = (OPENS, "gemma4_v5", "muse_glimmer")


EXACT = {
    "TRL": by_trl,
    "TRL, async": lambda one: by_trl(one, trl.async_reward_func(failed=FAILED)),
    "TRL, parsed": by_trl_parsed,
    "TRL, text": lambda one: by_trl(one, completion=one.text, prompt=one.prompt),
    "verl's manager": by_verl_manager,
}
WITH_POLICY = {
    "AsyncGRPO": lambda one: by_async_grpo(one, bind_variables(one)),
    "online DPO": lambda one: by_online_dpo(one, bind_variables(one)),
    "verifiers": by_verifiers,
    "OpenRLHF": by_openrlhf,
    "slime": by_slime,
    "slime, messages": partial(by_slime, prompt=[ASKED]),
    "slime, no special tokens": partial(by_slime, skips=True),
    "NeMo-RL": by_nemo_rl,
    "ms-swift": by_swift,
}


@cache
def load_encoder():
    return ChatEncoder.load(EngineConfig(model="tiny", answer_only=True))


@pytest.fixture(autouse=True)
def serve(url, scorer):
    scorer.encoder = load_encoder()


@pytest.mark.thorough
@pytest.mark.parametrize(
    "names", [QUICK, pytest.param(sorted({*SOURCES} - {*QUICK}), marks=pytest.mark.slow)]
)
def test_each_hook_with_each_template(names, reward, monkeypatch, tmp_path):
    expected = pytest.approx([reward([ASKED, answer("36.")]), FAILED])
    names = [name for name in names if generate(name, "reasoning")]
    assert len(names) >= len(QUICK)

    wrong = []
    for name in names:
        rollouts = [Rollout(name, is_cut) for is_cut in (False, True)]
        make_tokenizer(name).save_pretrained(tmp_path / name)
        for hooks, policy in ((EXACT, ""), (WITH_POLICY, tmp_path / name)):
            monkeypatch.setenv("REWARD_CLUSTER_POLICY", str(policy))
            for label, hook in hooks.items():
                found = [hook(one) for one in rollouts]
                if found != expected:
                    wrong.append(f"{name}, {label}: {found}")

    assert not wrong, "\n".join(wrong)


def test_trl_with_a_client_and_groups(url):
    with HttpClient(url) as client:
        hook = trl.reward_func(partial(client.score, priority=1), FAILED, group_size=1)
        assert by_trl(Rollout(OPENS, True), hook) == FAILED


def test_an_answer_is_not_penalized_if_thinking_is_off(reward):
    one = Rollout(OPENS, True)
    one.chat_template_kwargs = {"enable_thinking": False}
    assert by_trl(one) == reward([ASKED, answer(one.text)])


def test_a_completion_that_the_user_has_edited_is_rated_as_it_is(reward):
    edited = [answer("Thirty-six.")]
    assert by_trl(Rollout(OPENS, False), completion=edited) == reward([ASKED, *edited])


def test_reasoning_that_is_cut_off_after_a_tool_call():
    one = Rollout(OPENS, True)
    whole = one.tokenizer.apply_chat_template(
        [ASKED, CALL, RESULT], tokenize=False, add_generation_prompt=True
    )
    one.write(whole.removeprefix(one.prompt) + REASONING)
    assert by_trl(one, completion=[CALL, RESULT, answer(REASONING)]) == FAILED


def name_policy(one, folder):
    one.tokenizer.save_pretrained(folder)
    return trl.reward_func(HookService(policy=str(folder)).score, FAILED)


def test_async_grpo_reads_what_trls_parser_takes_for_an_answer(tmp_path):
    one = Rollout("deepseek_r1_distill", False)
    one.write("Twelve, three")
    assert by_async_grpo(one, name_policy(one, tmp_path)) == FAILED


def test_async_grpo_may_have_turned_thinking_off(reward, tmp_path):
    """TRL's parser takes this template's cut-off reasoning for an answer too."""
    one = Rollout("glm4_7", True)
    hook = name_policy(one, tmp_path)
    with pytest.raises(ConfigError, match=r"`enable_thinking`.*chat_template_kwargs"):
        by_async_grpo(one, hook)
    assert by_async_grpo(one, partial(hook, chat_template_kwargs=None)) == FAILED
    is_off = partial(hook, chat_template_kwargs={"enable_thinking": False})
    assert by_async_grpo(one, is_off) == reward([ASKED, answer(one.text)])


def test_async_grpo_finds_cut_off_reasoning_after_a_tool(tmp_path):
    one = Rollout("glm4_7", True)
    completion = [answer("Let me add."), {"role": "tool", "content": "12"}, answer(one.text)]
    arguments = {"prompts": [[ASKED]], "completions": [completion], "completion_ids": [one.ids]}
    hook = name_policy(one, tmp_path)
    assert hook(**arguments, chat_template_kwargs=None) == [FAILED]
    assert hook(**arguments, chat_template_kwargs={"enable_thinking": False}) != [FAILED]


@pytest.mark.parametrize("earlier", [[], [answer("Let me add."), RESULT]])
def test_an_answer_whose_reasoning_a_wrapper_removed_is_finished(earlier, reward, tmp_path):
    one = Rollout(OPENS, False)
    completion = [*earlier, answer("36.")]
    hook = partial(name_policy(one, tmp_path), chat_template_kwargs={})
    assert hook([[ASKED]], [completion], completion_ids=[one.ids]) == [reward([ASKED, *completion])]


def test_text_that_has_its_tags_needs_no_policy():
    one = Rollout(OPENS, True)
    assert trl.reward_func(failed=FAILED)([one.prompt], [one.text]) == [FAILED]
    assert by_skyrl(Rollout("qwen3", True)) == FAILED
    parsed = [answer("", reasoning_content=one.text)]
    assert asyncio.run(verifiers.reward_func(FAILED)([ASKED], parsed)) == FAILED


def test_a_rollout_function_may_have_turned_thinking_off(reward):
    one = Rollout(OPENS, False)
    one.rollout_func = object()
    one.chat_template_kwargs = {}
    one.write("36.<|im_end|>")
    with pytest.raises(ConfigError, match=r"`enable_thinking`.*chat_template_kwargs"):
        by_trl(one)
    hook = partial(trl.reward_func(), chat_template_kwargs={"enable_thinking": False})
    assert by_trl(one, hook) == reward([ASKED, answer("36.")])
    assert by_trl(one, prompt=one.prompt, completion="36.") == FAILED


def test_a_start_of_the_reasoning_in_the_prompt_is_not_rated(reward):
    prompt = [ASKED, answer("Let me see. ")]
    assert by_trl(Rollout(OPENS, False), prompt=prompt) == reward([ASKED, answer("36.")])
    assert by_trl(Rollout(OPENS, True), prompt=prompt) == FAILED
