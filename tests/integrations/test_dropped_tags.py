"""Without `answer_only`, hooks change only the text that is misread, and never a model's input."""

import copy
import sys
from dataclasses import replace
from functools import cache, partial

import pytest
from support.model_free import WARNING, serve_rewards
from support.public_templates import answer
from support.rollouts import ASKED
from support.trainer_forms import (
    FAILED,
    Rollout,
    by_async_grpo,
    by_nemo_rl,
    by_skyrl,
    by_slime,
    by_trl,
    by_verl_manager,
)

from cluster import HttpClient
from cluster.data.response import parse_response
from cluster.errors import NotReady
from cluster.integrations import answer_only, trl
from cluster.serving.model_free import NO_MODEL_INFO

OPENS = "qwen3_5_think"
OWN_TOKENS = "mistral_medium_3_5"
MATH = {"correct": {"rule": {"math": {}}}}
MODEL = {"quality": {"model": True}}
HOSTED = {"style": {"judge": {"app": "self"}}}
by_slime_with_messages = partial(by_slime, prompt=[ASKED])


@cache
def load_trainer(name):
    return Rollout(name, False)


def make_rollout(name, is_cut):
    one = Rollout(name, is_cut)
    one.trainer = load_trainer(name)
    return one


@pytest.fixture(autouse=True)
def serve(url, scorer, caplog):
    def serve(rewards):
        serve_rewards(scorer, rewards)
        answer_only._services.clear()
        answer_only._warned.clear()
        caplog.clear()

    serve(MATH)
    return serve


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


@pytest.mark.parametrize(
    "written",
    [
        "Twelve, three times.\n</think>\n\n36.<|im_end|>",
        "Twelve, three times.\n</think>\n\nIt is thirty",
        "Twelve.</think><|vision_start|>36.<|im_end|>",
        "</think>\n\n36.<|im_end|>",
        "36.<|im_end|>",
        "36.<|endoftext|>",
    ],
)
def test_trls_text_stays_if_it_is_read_correctly(written, send, caplog):
    one = make_rollout(OPENS, False)
    one.write(written)
    assert send(by_trl, one).text == one.text
    assert WARNING not in caplog.text


@pytest.mark.parametrize(
    "hook", [by_trl, partial(by_async_grpo, parses=False), by_slime_with_messages]
)
def test_a_base_model_may_answer_without_closing_the_tag(hook, send, name_policy, caplog):
    name_policy(OPENS)
    one = make_rollout(OPENS, False)
    one.write("36.<|im_end|>")
    assert send(hook, one).answer == "36."
    assert WARNING not in caplog.text


def test_verl_reads_such_an_answer_as_unfinished(send):
    one = Rollout(OPENS, False)
    one.write("36.<|im_end|>")
    assert not send(by_verl_manager, one).finished


@pytest.mark.parametrize(("ending", "expected"), [("<|im_end|>", "36."), ("", "")])
def test_only_a_stop_token_makes_an_answer_after_a_tool(ending, expected, send):
    one = make_rollout(OPENS, False).follow_a_tool()
    one.write("".join(one.pieces) + "36." + ending)
    hook = partial(by_trl, prompt=one.asked, completion=[*one.earlier, answer("36.")])
    assert send(hook, one).answer == expected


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


def test_a_hosted_judge_is_not_a_reward_model(serve, send):
    serve(HOSTED)
    assert not send(by_trl, make_rollout(OPENS, True)).finished


def test_a_hosted_judge_needs_no_replica_to_be_recognized(serve, scorer, send):
    async def info():
        raise NotReady("no replica")

    serve(HOSTED)
    scorer.info = info
    assert not send(by_trl, make_rollout(OPENS, True)).finished


def test_a_service_that_predates_answer_only_gets_the_tags(scorer, send, caplog):
    async def info():
        return replace(NO_MODEL_INFO, answer_only=None)

    scorer.info = info
    assert not send(by_trl, make_rollout(OPENS, True)).finished
    assert WARNING not in caplog.text


@pytest.mark.parametrize("model", [{"model": True}, {"app": "other"}, {"adapter": "mine"}])
@pytest.mark.parametrize(
    ("hook", "name"), [(by_trl, OPENS), (by_slime_with_messages, OPENS), (by_nemo_rl, OWN_TOKENS)]
)
def test_a_model_keeps_its_input_and_a_rule_beside_it_gets_one_warning(
    model, hook, name, serve, send, name_policy, caplog
):
    serve({"quality": model} | MATH)
    name_policy(name)
    one = make_rollout(name, True)
    for _ in range(2):
        assert send(hook, one).text == one.text
    assert caplog.text.count(WARNING) == 1
    assert "set `engine.answer_only`" in caplog.text


@pytest.mark.parametrize(
    ("reward", "warns"),
    [
        ({"judge": {"url": "http://judge/v1", "model": "judge"}}, True),
        ({"rule": {"json": {}}}, True),
        ({"rule": {"length": {"max": 9, "part": "answer"}}}, True),
        ({"rule": {"length": {"max": 9}}}, False),
        ({"rule": {"math": {"require_reasoning": True}}}, False),
        ({"rule": {"language": "en"}}, False),
    ],
)
def test_the_warning_needs_a_reader_of_the_answer_and_a_misread_response(
    reward, warns, serve, caplog
):
    serve(MODEL | {"other": reward})
    one = make_rollout(OPENS, False)
    by_trl(one)
    assert WARNING not in caplog.text
    one.write("Twelve, three")
    by_trl(one)
    assert (WARNING in caplog.text) == warns


@pytest.mark.parametrize("order", [(False, True), (True, False)])
@pytest.mark.parametrize("rewards", [MATH, MODEL | MATH])
def test_a_hook_without_tokens_warns_once_a_response_shows_reasoning(rewards, order, serve, caplog):
    serve(rewards)
    first, second = (make_rollout(OPENS, is_cut) for is_cut in order)
    by_skyrl(first)
    assert WARNING not in caplog.text
    for one in (second, first, second):
        by_skyrl(one)
    assert caplog.text.count(WARNING) == 1
    assert ("engine.answer_only" in caplog.text) == ("quality" in rewards)


def test_a_policy_that_writes_its_own_tags_gets_no_warning(caplog):
    by_skyrl(make_rollout("qwen3", False))
    by_skyrl(make_rollout("qwen2_5", False))
    assert WARNING not in caplog.text


@pytest.mark.parametrize("cause", ["route", "pydantic"])
def test_a_plan_that_cannot_be_read_gives_a_warning(cause, scorer, send, caplog, monkeypatch):
    async def reward_plan(*, deadline_s):
        raise NotReady("a gateway is in the way")

    if cause == "route":
        scorer.reward_plan = reward_plan
        monkeypatch.setattr("cluster.integrations.readers.PROBE_TIMEOUT_S", 0.1)
    else:
        monkeypatch.setitem(sys.modules, "cluster.serving.client.http.plan_json", None)
    one = make_rollout(OPENS, True)
    assert send(by_trl, one).text == one.text
    assert "has not listed its rewards" in caplog.text


def test_a_known_plan_outlasts_a_failed_request(scorer, send, monkeypatch):
    monkeypatch.setattr(answer_only, "SETTING_TTL_S", 0)
    one = make_rollout(OPENS, True)
    by_trl(one)
    monkeypatch.setitem(sys.modules, "cluster.serving.client.http.plan_json", None)
    assert not send(by_trl, one).finished


@pytest.mark.parametrize(("name", "warns"), [(OPENS, True), ("qwen2_5", False)])
def test_ids_that_cannot_be_decoded_end_no_run(name, warns, send, caplog):
    one = make_rollout(name, True)
    one.ids = [*one.ids, -100]
    assert send(by_trl, one).text == one.text
    assert (WARNING in caplog.text) == warns


def test_a_tokenizer_without_a_template_ends_no_run(send, caplog):
    one = Rollout("qwen2_5", True)
    one.processing_class = copy.copy(one.tokenizer)
    one.processing_class.chat_template = None
    assert send(partial(by_trl, prompt="Add: ", completion=one.text), one).text == one.text
    assert send(by_trl, one).text == one.text
    assert WARNING not in caplog.text


def test_a_policy_that_a_client_never_needed_ends_no_run(url, send, monkeypatch, tmp_path):
    monkeypatch.setenv("REWARD_CLUSTER_POLICY", str(tmp_path / "missing"))
    one = make_rollout(OPENS, True)
    with HttpClient(url) as client:
        hook = partial(by_async_grpo, hook=trl.reward_func(client.score, FAILED), parses=False)
        assert send(hook, one).text == one.text
