"""With `answer_only`, each hook rates the answer and substitutes cut-off reasoning, or warns."""

import asyncio
import copy
from functools import cache, partial

import pytest
from support.model_info import model_info
from support.public_templates import answer
from support.rollouts import ASKED, CALL, REASONING, RESULT, SOURCES, generate, make_tokenizer
from support.trainer_forms import (
    FAILED,
    Rollout,
    by_async_grpo,
    by_nemo_rl,
    by_openrlhf,
    by_skyrl,
    by_slime,
    by_swift,
    by_trl,
    by_trl_parsed,
    by_verl_function,
    by_verl_manager,
)

from cluster import EngineConfig, HttpClient
from cluster.engine.encoding.encoder import ChatEncoder
from cluster.errors import NotReady
from cluster.integrations import (
    answer_only,
    trl,
    verifiers,
)
from cluster.integrations.service import HookService

OPENS = "qwen3_5_think"
QUICK = (OPENS, "gemma4_v5", "muse_glimmer")
WARNING = "reasoning may be rated as the answer"


EXACT = {
    "TRL": by_trl,
    "TRL, async": lambda one: by_trl(one, trl.async_reward_func(failed=FAILED)),
    "TRL, parsed": by_trl_parsed,
    "TRL, text": lambda one: by_trl(one, completion=one.text, prompt=one.prompt),
    "verl's manager": by_verl_manager,
}
WITH_POLICY = {
    "AsyncGRPO": lambda one: by_async_grpo(
        one, partial(trl.reward_func(failed=FAILED), chat_template_kwargs=one.chat_template_kwargs)
    ),
    "OpenRLHF": by_openrlhf,
    "slime": by_slime,
    "slime, messages": partial(by_slime, prompt=[ASKED]),
    "slime, no special tokens": partial(by_slime, skips=True),
    "NeMo-RL": by_nemo_rl,
    "ms-swift": by_swift,
}
MAY_WARN = {
    "online DPO": lambda one: trl.reward_func(failed=FAILED)([[ASKED]], [[answer(one.text)]])[0],
    "AsyncGRPO": by_async_grpo,
    "verl's function": by_verl_function,
    "SkyRL": by_skyrl,
    "verifiers": lambda one: asyncio.run(verifiers.reward_func(FAILED)([ASKED], one.text)),
    "ms-swift": by_swift,
    "slime, messages": partial(by_slime, prompt=[ASKED]),
}


@cache
def load_encoder(is_answer_only):
    return ChatEncoder.load(EngineConfig(model="tiny", answer_only=is_answer_only))


@pytest.fixture(autouse=True)
def serve(url, scorer, caplog):
    def serve(setting=True):
        async def info():
            return model_info(answer_only=setting)

        scorer.encoder = load_encoder(setting is not False)
        scorer.info = info
        answer_only._services.clear()
        answer_only._warned.clear()
        caplog.clear()

    serve()
    return serve


@pytest.mark.thorough
@pytest.mark.parametrize(
    "names", [QUICK, pytest.param(sorted({*SOURCES} - {*QUICK}), marks=pytest.mark.slow)]
)
def test_each_hook_with_each_template(names, serve, reward, caplog, monkeypatch, tmp_path):
    expected = pytest.approx([reward([ASKED, answer("36.")]), FAILED])
    names = [name for name in names if generate(name, "reasoning")]
    assert len(names) >= len(QUICK)

    wrong = []
    for name in names:
        rollouts = [Rollout(name, is_cut) for is_cut in (False, True)]
        make_tokenizer(name).save_pretrained(tmp_path / name)
        for hooks, policy in ((EXACT, ""), (WITH_POLICY, tmp_path / name), (MAY_WARN, "")):
            monkeypatch.setenv("REWARD_CLUSTER_POLICY", str(policy))
            for label, hook in hooks.items():
                serve()
                found = [hook(one) for one in rollouts]
                n_warnings = caplog.text.count(WARNING)
                is_right = found == expected and not n_warnings
                if not (is_right or (hooks is MAY_WARN and n_warnings == 1)):
                    wrong.append(f"{name}, {label}: {found}, {n_warnings} warnings")

    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    "hook",
    [by_trl, partial(by_async_grpo, parses=False), by_skyrl, WITH_POLICY["slime, messages"]],
)
def test_without_the_setting_the_trainers_text_is_rated(
    hook, serve, reward, caplog, monkeypatch, tmp_path
):
    serve(False)
    one = Rollout(OPENS, True)
    one.tokenizer.save_pretrained(tmp_path)
    monkeypatch.setenv("REWARD_CLUSTER_POLICY", str(tmp_path))
    assert hook(one) == reward([ASKED, answer(one.text)])
    assert WARNING not in caplog.text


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


def test_a_first_call_waits_for_the_model(scorer):
    async def info():
        if not scorer.asked:
            raise NotReady("no replica")
        return model_info(answer_only=True)

    scorer.info = info
    assert by_trl(Rollout(OPENS, True)) == FAILED


def test_a_service_that_does_not_report_the_setting_gets_one_warning(serve, caplog):
    serve(None)
    for _ in range(2):
        by_trl(Rollout(OPENS, True))
    assert caplog.text.count("upgrade the service") == 1


def test_nemo_rl_asks_for_the_policy(caplog):
    by_nemo_rl(Rollout("mistral_medium_3_5", True))
    assert "set REWARD_CLUSTER_POLICY" in caplog.text


def name_policy(one, folder):
    one.tokenizer.save_pretrained(folder)
    return trl.reward_func(HookService(policy=str(folder)).score, FAILED)


def test_async_grpo_asks_for_the_policy_and_is_then_right(serve, caplog, tmp_path):
    """TRL's parser takes this template's cut-off reasoning for an answer."""
    one = Rollout("deepseek_r1_distill", False)
    one.write("Twelve, three")
    assert by_async_grpo(one) != FAILED
    assert "set REWARD_CLUSTER_POLICY" in caplog.text
    serve()
    assert by_async_grpo(one, name_policy(one, tmp_path)) == FAILED
    assert WARNING not in caplog.text


def test_async_grpo_may_have_turned_thinking_off(serve, reward, caplog, tmp_path):
    """TRL's parser takes this template's cut-off reasoning for an answer too."""
    one = Rollout("glm4_7", True)
    hook = name_policy(one, tmp_path)
    as_answer = reward([ASKED, answer(one.text)])
    assert by_async_grpo(one, hook) == as_answer
    assert "chat_template_kwargs=config.chat_template_kwargs" in caplog.text
    serve()
    assert by_async_grpo(one, partial(hook, chat_template_kwargs=None)) == FAILED
    is_off = partial(hook, chat_template_kwargs={"enable_thinking": False})
    assert by_async_grpo(one, is_off) == as_answer
    assert WARNING not in caplog.text


def test_async_grpo_finds_cut_off_reasoning_after_a_tool(serve, caplog, tmp_path):
    one = Rollout("glm4_7", True)
    completion = [answer("Let me add."), {"role": "tool", "content": "12"}, answer(one.text)]
    arguments = {"prompts": [[ASKED]], "completions": [completion], "completion_ids": [one.ids]}
    hook = name_policy(one, tmp_path)
    assert hook(**arguments) != [FAILED]
    assert "chat_template_kwargs=config.chat_template_kwargs" in caplog.text
    serve()
    assert hook(**arguments, chat_template_kwargs=None) == [FAILED]
    assert hook(**arguments, chat_template_kwargs={"enable_thinking": False}) != [FAILED]
    assert WARNING not in caplog.text


@pytest.mark.parametrize("earlier", [[], [answer("Let me add."), RESULT]])
@pytest.mark.parametrize("written", ["Twelve, three times.</think>\n36.", "36."])
def test_async_grpo_does_not_take_a_finished_answer_for_reasoning(
    earlier, written, reward, caplog, tmp_path
):
    """A wrapper has removed the reasoning, or the trainer's own template opens none."""
    one = Rollout("deepseek_r1_distill", False)
    one.tokenizer = copy.copy(one.tokenizer)
    one.tokenizer.chat_template = (
        "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
        "{% if add_generation_prompt %}assistant: <think>\n{% endif %}"
    )
    one.write(written + one.tokenizer.eos_token)
    completion = [*earlier, answer("36.")]
    arguments = {"prompts": [[ASKED]], "completions": [completion], "completion_ids": [one.ids]}
    hook = name_policy(one, tmp_path)
    assert hook(**arguments) == [reward([ASKED, *completion])]
    has_no_tag = written == "36."
    assert ("ended without `</think>`" in caplog.text) == has_no_tag
    assert (hook(**arguments, chat_template_kwargs=None) == [FAILED]) == has_no_tag


def test_async_grpo_warns_about_the_tokenizer_of_another_policy(caplog, tmp_path):
    one = Rollout("deepseek_r1_distill", False)
    one.write("Twelve, three")
    one.ids = [id_ + 1 for id_ in one.ids]
    by_async_grpo(one, name_policy(one, tmp_path), parses=False)
    assert "gives another text" in caplog.text


def test_the_remedies_for_hooks_without_ids(caplog):
    one = Rollout(OPENS, True)
    assert trl.reward_func(failed=FAILED)([one.prompt], [one.text]) == [FAILED]
    assert by_skyrl(Rollout("qwen3", True)) == FAILED
    parsed = [answer("", reasoning_content=one.text)]
    assert asyncio.run(verifiers.reward_func(FAILED)([ASKED], parsed)) == FAILED
    assert WARNING not in caplog.text


def test_a_rollout_function_may_have_turned_thinking_off(reward, caplog):
    one = Rollout(OPENS, False)
    one.rollout_func = object()
    one.write("36.<|im_end|>")
    assert by_trl(one) == reward([ASKED, answer("36.")])
    assert "`rollout_func`" in caplog.text
    assert by_trl(one, prompt=one.prompt, completion="36.") == FAILED


def test_a_start_of_the_reasoning_in_the_prompt_is_not_rated(reward):
    prompt = [ASKED, answer("Let me see. ")]
    assert by_trl(Rollout(OPENS, False), prompt=prompt) == reward([ASKED, answer("36.")])
    assert by_trl(Rollout(OPENS, True), prompt=prompt) == FAILED


@pytest.mark.parametrize("hook", ["slime, messages", "slime, no special tokens", "NeMo-RL"])
def test_other_hooks_warn_about_an_earlier_service_too(hook, serve, caplog, monkeypatch, tmp_path):
    serve(None)
    one = Rollout(OPENS, True)
    one.tokenizer.save_pretrained(tmp_path)
    monkeypatch.setenv("REWARD_CLUSTER_POLICY", str(tmp_path))
    for _ in range(2):
        WITH_POLICY[hook](one)
    assert caplog.text.count("upgrade the service") == 1
