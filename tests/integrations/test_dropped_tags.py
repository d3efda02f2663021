"""A hook sends what the policy wrote, whatever the service has, or refuses its first call."""

import copy
from functools import cache, partial

import pytest
from support.http import made_score
from support.model_free import serve_rewards
from support.public_templates import answer
from support.rollouts import ASKED
from support.trainer_forms import (
    Rollout,
    bind_variables,
    by_async_grpo,
    by_nemo_rl,
    by_online_dpo,
    by_skyrl,
    by_slime,
    by_trl,
    by_trl_parsed,
    by_verifiers,
    by_verl_function,
    by_verl_manager,
)

from cluster.data.response import parse_response
from cluster.errors import ConfigError
from cluster.integrations import skyrl, trl

OPENS = "qwen3_5_think"
OWN_TOKENS = "mistral_medium_3_5"
MATH = {"correct": {"rule": {"math": {}}}}
by_slime_with_messages = partial(by_slime, prompt=[ASKED])


@cache
def load_trainer(name):
    return Rollout(name, False)


def make_rollout(name, is_cut):
    one = Rollout(name, is_cut)
    one.trainer = load_trainer(name)
    return one


@pytest.fixture(autouse=True)
def serve(url, scorer):
    serve_rewards(scorer, {"quality": {"model": True}} | MATH)


@pytest.fixture
def send(scorer):
    """Return a function that calls a hook, and returns the response that the service gets."""

    def send(hook, one):
        hook(one)
        [chat], *_ = scorer.asked[-1]
        return parse_response(chat)

    return send


@pytest.fixture(scope="module")
def policies(tmp_path_factory):
    folders = {name: tmp_path_factory.mktemp(name) for name in (OPENS, OWN_TOKENS)}
    for name, folder in folders.items():
        make_rollout(name, False).tokenizer.save_pretrained(folder)
    return folders


@pytest.fixture
def name_policy(policies, monkeypatch):
    return lambda name: monkeypatch.setenv("REWARD_CLUSTER_POLICY", str(policies[name]))


HOOKS = {
    "TRL": by_trl,
    "TRL, parsed": by_trl_parsed,
    "TRL, text": lambda one: by_trl(one, completion=one.text, prompt=one.prompt),
    "AsyncGRPO": lambda one: by_async_grpo(one, bind_variables(one)),
    "online DPO": lambda one: by_online_dpo(one, bind_variables(one)),
    "slime": by_slime_with_messages,
    "slime, no special tokens": partial(by_slime, skips=True),
    "verifiers": by_verifiers,
}


@pytest.mark.parametrize(
    ("name", "written", "expected"),
    [
        (OPENS, "Twelve, three times.\n</think>\n\n36.<|im_end|>", "36."),
        (OPENS, "Twelve, three times.\n</think>\n\nIt is thirty", "It is thirty"),
        (OPENS, "Twelve.</think><|vision_start|>36.<|im_end|>", "<|vision_start|>36."),
        (OPENS, "</think>\n\n36.<|im_end|>", "36."),
        (OPENS, "That would make 36", ""),
        (OPENS, "That would make 36<|im_end|>", ""),
        (OPENS, "That would make 36<|endoftext|>", ""),
        (OWN_TOKENS, "[THINK]So 3 x 12[/THINK]36</s>", "36"),
        (OWN_TOKENS, "[THINK]That would make 36", ""),
    ],
)
def test_a_model_gets_the_response_that_it_gets_under_verl(
    name, written, expected, send, name_policy
):
    name_policy(name)
    one = make_rollout(name, False)
    one.write(written)
    vars(one.trainer).pop("manager", None)  # It has the address of an earlier service.
    under_verl = send(by_verl_manager, one)
    assert under_verl.answer == expected
    assert {label: send(hook, one) for label, hook in HOOKS.items()} == dict.fromkeys(
        HOOKS, under_verl
    )


@pytest.mark.parametrize("ending", ["<|im_end|>", ""])
def test_reasoning_after_a_tool_has_no_answer_until_it_is_closed(ending, send):
    one = make_rollout(OPENS, False).follow_a_tool()
    one.write("".join(one.pieces) + "36." + ending)
    hook = partial(by_trl, prompt=one.asked, completion=[*one.earlier, answer("36.")])
    assert not send(hook, one).finished


def test_reasoning_that_mentions_its_tag_stays_out_of_the_answer(send):
    one = make_rollout(OPENS, False)
    one.write("It may be 36. I am in <think> mode.</think>I do not know.<|im_end|>")
    assert send(by_trl, one).answer == "I do not know."


def test_an_empty_channel_leaves_no_name_in_the_answer(send):
    one = make_rollout("gemma4_v5", False)
    one.write("<|channel>thought\n<channel|>36.<turn|>")
    assert send(by_trl, one).text == "36."


def test_nemo_rl_keeps_the_tag_that_closes_empty_reasoning(send, monkeypatch, tmp_path):
    one = make_rollout("glm4_7", False)  # Its template also writes `</think>` to skip reasoning.
    one.tokenizer.save_pretrained(tmp_path)
    monkeypatch.setenv("REWARD_CLUSTER_POLICY", str(tmp_path))
    one.write("</think>36.<|user|>")
    assert send(by_nemo_rl, one).answer == "36."


def test_a_tokenizer_without_a_template_ends_no_run(send):
    one = Rollout("qwen2_5", True)
    one.processing_class = copy.copy(one.tokenizer)
    one.processing_class.chat_template = None
    assert send(partial(by_trl, prompt="Add: ", completion=one.text), one).text == one.text
    assert send(by_trl, one).text == one.text


@pytest.mark.parametrize("hook", [by_async_grpo, by_nemo_rl, by_verifiers])
def test_token_ids_need_a_named_policy(hook, send, scorer, monkeypatch):
    one = make_rollout("qwen2_5", False)
    with pytest.raises(ConfigError, match="set REWARD_CLUSTER_POLICY"):
        hook(one)
    assert not scorer.asked

    monkeypatch.setenv("REWARD_CLUSTER_POLICY", "")
    assert send(hook, one).text == one.text


@pytest.mark.parametrize("name", ["qwen3", "qwen2_5", "deepseek_r1_distill", "gptoss"])
def test_variables_are_not_needed_if_none_opens_the_reasoning(name, send, monkeypatch, tmp_path):
    one = make_rollout(name, False)
    one.tokenizer.save_pretrained(tmp_path)
    monkeypatch.setenv("REWARD_CLUSTER_POLICY", str(tmp_path))
    assert "36" in send(by_async_grpo, one).answer


def by_trl_without_ids(one):
    return bind_variables(one)([one.asked], [[answer(one.text)]])


@pytest.mark.parametrize("hook", [by_skyrl, by_verl_function, by_trl_without_ids])
def test_a_hook_without_ids_restores_the_tag_of_the_named_template(hook, send, name_policy):
    name_policy(OPENS)
    assert send(hook, make_rollout(OPENS, False)).answer == "36."

    one = make_rollout(OPENS, True)
    assert not send(hook, one).finished
    one.chat_template_kwargs = {"enable_thinking": False}
    assert send(hook, one).answer == one.text


def test_skyrl_asks_for_the_variables_before_the_policy_writes(policies):
    environment = skyrl.environment(object)(policy=str(policies[OPENS]))
    with pytest.raises(ConfigError, match=r"`enable_thinking`.*`chat_template_kwargs`"):
        environment.init([ASKED])


def test_skyrl_refuses_a_policy_whose_reasoning_it_would_hide(policies):
    environment = partial(skyrl.environment(object), policy=str(policies[OWN_TOKENS]))
    with pytest.raises(ConfigError, match=r"removes the special token \[/THINK\]"):
        environment()
    assert environment(chat_template_kwargs={"reasoning_effort": "none"}).init([ASKED])


def test_slime_needs_the_tokenizer_to_restore_special_tokens():
    with pytest.raises(ConfigError, match=r"--rollout-skip-special-tokens.*set `policy`"):
        by_slime(make_rollout(OWN_TOKENS, False), skips=True)


def test_online_dpo_sends_the_image_of_its_column():
    """The trainer adds a part without pixels to the prompt."""
    sent = []

    def score(chats):
        sent.extend(chats)
        return [made_score(0.0)]

    prompt = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "Hi"}]}]
    trl.reward_func(score)([prompt], [[answer("Red.")]], image=[b"pixels"])
    [([question], _)] = sent
    assert question["images"] == [{"type": "image", "image": b"pixels"}]
