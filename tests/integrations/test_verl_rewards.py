"""What verl keeps of its own reward. tests/trainers repeats the sums with verl's own managers."""

import re
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
import torch
from support.http import FakeScorer, made_score
from support.rollouts import make_tokenizer

from cluster import HttpClient
from cluster.errors import ConfigError, NotReady, ScoringFailed, TooLong
from cluster.integrations import verl, verl_settings
from cluster.integrations.verl_plus import add_service_reward
from cluster.types import Component

pytestmark = pytest.mark.usefixtures("url")
SOURCE = "call /data/own.py:compute_score"
OWN_FUNCTION = {"custom_reward_function": {"path": "own.py"}}
IGNORING = {"reward_kwargs": {"ignore_function": True}}
TIMED_OUT = ScoringFailed("slow").made_of(
    {"own": Component(None, SOURCE, "scoring_failed", "slow")}
)


@add_service_reward
class Own:
    reward = torch.tensor(0.5)  # as under DAPO's penalty

    def __init__(self, config, tokenizer):
        pass

    async def run_single(self, data):
        pred = data[0].non_tensor_batch["extra_info"].pop("answer")
        return {"reward_score": self.reward, "reward_extra_info": {"score": 1, "pred": pred}}


def build(cls, reward=(), **sections):
    return cls({"reward": dict(reward), **sections}, make_tokenizer("qwen2_5"))


async def score(manager, text="12", **columns):
    tokenizer = make_tokenizer("qwen2_5")
    chat = [{"role": "user", "content": "Add."}]
    seen = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
    prompt, ids = (torch.tensor(tokenizer.encode(each)) for each in (seen, text))
    row = {"raw_prompt": chat, "prompt_len": len(prompt), "response_len": len(ids)}
    row["extra_info"] = {"answer": "12"}
    batch = {"prompts": prompt, "responses": ids}
    item = SimpleNamespace(batch=batch, non_tensor_batch=row | columns)
    result = await manager.run_single([item])
    return float(result["reward_score"]), result["reward_extra_info"]


def by_function(value, **parts):
    return replace(
        made_score(value + 0.25), components={"own": Component(value, SOURCE, parts=parts)}
    )


@pytest.fixture
def list_keys(scorer):
    """Return a function that gives a manager's `reward_extra_info` for each of some results."""
    scorer.score = partial(FakeScorer.score, scorer)
    scorer.function_inputs = AsyncMock(return_value={SOURCE: ["@text"]})

    async def run(manager, *results):
        found = []
        for result in results:
            scorer.instead = [result]
            found.append((await score(manager))[1])
        return found

    return run


async def test_the_total_is_added_once_and_failed_replaces_only_that_share(reward):
    settings = {"failed": -0.25, "fields": ["answer"], "components": ["correct"]}
    manager = build(add_service_reward(Own), {"reward_kwargs": settings})
    share = reward(("Add.", "12"))
    own = {"score": 1, "pred": "12"}
    keys = own | {"reward_cluster": share, "reward_cluster/correct": 1}
    assert await score(manager) == (pytest.approx(0.5 + share), keys)
    assert await score(manager, "word " * 9000) == (0.25, dict.fromkeys(keys, -0.25) | own)
    with pytest.raises(TooLong):
        await score(build(Own), "word " * 9000)


async def test_a_reward_for_each_token_is_rejected():
    manager = build(Own)
    manager.reward = torch.zeros(2)
    with pytest.raises(ConfigError, match="not one number"):
        await score(manager)


async def test_no_reward_counts_twice_in_silence(list_keys, caplog):
    with pytest.raises(ConfigError, match="twice"):
        add_service_reward(verl.RewardManager)
    with pytest.raises(ConfigError, match="a second time"):
        build(Own, {"custom_reward_function": {"path": "pkg://cluster.integrations.verl"}})
    for path, n_warnings in (("other.py", 0), ("own.py", 1)):
        await list_keys(build(Own, {"custom_reward_function": {"path": path}}), by_function(1))
        assert caplog.text.count("counts twice") == n_warnings


@pytest.mark.parametrize("cls", [Own, verl.RewardManager])
def test_verls_own_reward_model_is_refused_unless_a_function_uses_it(cls):
    enabled = {"reward_model": {"enable": True}}
    build(cls, enabled | OWN_FUNCTION | IGNORING)
    with pytest.raises(ConfigError, match="never calls a reward manager"):
        build(cls, enabled)


def test_the_users_function_is_dropped_only_on_request(caplog):
    with pytest.raises(ConfigError, match=r"`call: 'own.py:compute_score'`.*ignore_function=true"):
        build(verl.RewardManager, OWN_FUNCTION)
    with pytest.raises(ConfigError, match="does not call"):
        build(verl.RewardManager, OWN_FUNCTION | {"reward_kwargs": {"ignore_function": "false"}})

    build(verl.RewardManager, OWN_FUNCTION | IGNORING)
    assert not caplog.text


def test_our_own_function_is_no_loss(caplog):
    hook = {"path": "pkg://cluster.integrations.verl"}

    build(verl.RewardManager, {"custom_reward_function": hook})

    assert "only from reward.reward_kwargs" in caplog.text


def test_gdpo_needs_a_key_of_the_service(caplog):
    def gdpo(*keys):
        return {"adv_estimator": "gdpo", "gdpo_reward_keys": keys}

    build(Own, algorithm=gdpo("acc", "reward_cluster"))
    build(Own, algorithm=gdpo("acc", "reward_cluster/style"))
    build(verl.RewardManager, algorithm=gdpo("acc", "style"))
    assert not caplog.text
    with pytest.raises(ConfigError, match="add reward_cluster to them"):
        build(Own, algorithm=gdpo("acc"))


def test_dapos_penalty_is_refused_where_it_would_be_dropped():
    def penalty(enable):
        return {"reward_kwargs": {"overlong_buffer_cfg": {"enable": enable}}}

    build(Own, penalty(True))
    build(verl.RewardManager, penalty(False))
    with pytest.raises(ConfigError, match=r"overlong_buffer_cfg.enable=false"):
        build(verl.RewardManager, penalty(True))


@pytest.mark.parametrize("cls", [Own, verl.RewardManager])
def test_a_filter_that_reads_the_sum_is_named_at_start(cls, caplog):
    build(cls, algorithm={"filter_groups": {"enable": True, "metric": "reward"}})
    assert ("all right or all wrong" in caplog.text) == (cls is Own)


@pytest.mark.parametrize("cls", [Own, verl.RewardManager])
def test_a_preset_that_is_replaced_is_named_at_start(cls, caplog):
    build(cls, {"preset": "gsm8k"})
    assert ("reward.preset=gsm8k" in caplog.text) == (cls is verl.RewardManager)


@pytest.mark.parametrize(
    ("has_older_trainer", "use_v1", "advice"),
    [
        (True, False, None),
        (True, True, "gdpo; set trainer.use_v1=false"),
        (False, False, "install verl 0.9"),
    ],
)
def test_gdpo_gets_the_advice_for_the_installed_verl(
    has_older_trainer, use_v1, advice, monkeypatch, caplog
):
    monkeypatch.setattr(verl_settings, "find_spec", lambda _: has_older_trainer or None)
    gdpo = {"adv_estimator": "gdpo", "gdpo_reward_keys": ["score"]}
    with pytest.raises(ConfigError, match=advice) if advice else nullcontext():
        build(verl.RewardManager, algorithm=gdpo, trainer={"use_v1": use_v1})
    assert not caplog.text


async def test_a_verl_with_one_trainer_gets_all_numbers_with_either_use_v1(list_keys, monkeypatch):
    monkeypatch.setattr(verl_settings, "find_spec", lambda _: None)
    manager = build(verl.RewardManager, trainer={"use_v1": False})
    [keys] = await list_keys(manager, by_function(1, style=3))
    assert keys["style"] == 3


@pytest.fixture(params=["RewardManager", "verl_plus", "compute_score"])
def score_with_tool_fields(request, scorer):
    """Return a function that gives the reward, from a service that needs all of verl's columns."""
    scorer.function_inputs = AsyncMock(return_value={SOURCE: ["extra_info", "*"]})

    async def run(fields):
        if request.param == "compute_score":
            info = {"prompt": "Add.", **fields}
            return (await verl.compute_score("", "12", "12", info, failed=-30))["score"]
        cls = Own if request.param == "verl_plus" else verl.RewardManager
        manager = build(cls, {"reward_kwargs": {"failed": -30}})
        _, keys = await score(manager, tool_extra_fields=fields)
        return keys.get("reward_cluster", keys["score"])

    return run


async def test_a_function_gets_a_tools_fields_but_not_the_samplers(score_with_tool_fields, scorer):
    fields = {
        "response_topk_ids": np.zeros((4, 128), np.int32),
        "response_topk_log_probs": np.zeros((4, 128), np.float32),
        "response_support_complete": np.zeros(4, bool),
        "response_times": np.array([2, 3]),
    }
    await score_with_tool_fields(fields)
    [sent] = scorer.rows[-1]
    assert sent["@trainer"]["extra_info"]["response_times"] == [2, 3]
    assert "topk" not in str(sent)
    assert "support" not in str(sent)
    assert len(fields) == 4, "verl trains on these arrays"


async def test_the_log_names_a_field_that_makes_a_sample_too_large(score_with_tool_fields, caplog):
    assert await score_with_tool_fields({"trace": "x" * 2**23}) == -30
    assert re.search(r"largest field, `(\w+\.)?trace`", caplog.text)
    assert "answer_only" not in caplog.text


async def test_a_functions_numbers_reach_verl_under_their_names(list_keys):
    manager = build(verl.RewardManager, {"reward_kwargs": {"failed": -2}}, trainer={"use_v1": True})
    results = by_function(-1, acc=0, style=3, reward=9), TIMED_OUT, by_function(1)
    assert await list_keys(manager, *results) == [
        {"score": -0.75, "acc": 0, "style": 3},
        {"score": -2, "acc": 0, "style": None},
        {"score": 1.25, "acc": 1, "style": None},
    ]


async def test_the_older_trainer_gets_equal_keys_also_if_the_first_sample_fails(list_keys, caplog):
    algorithm = {"filter_groups": {"enable": True, "metric": "style"}}
    sections = {"trainer": {"use_v1": False}, "algorithm": algorithm}
    manager = build(verl.RewardManager, {"reward_kwargs": {"failed": -2}}, **sections)
    results = TooLong("body"), TIMED_OUT, by_function(1, acc=1, style=3, size=4), made_score(5.0)
    found = await list_keys(manager, *results)
    assert [(each["acc"], each["style"], len(each)) for each in found] == [
        *((0, 0, 3), (0, 0, 3), (1, 3, 3), (5, 0, 3))
    ]
    assert "the number 'size'" in caplog.text


async def test_acc_is_there_also_if_the_service_was_starting_when_asked(
    list_keys, scorer, monkeypatch
):
    answers = Mock(side_effect=[NotReady("starting"), {SOURCE: ["@text"]}])
    monkeypatch.setattr(HttpClient, "function_inputs", answers)
    assert await list_keys(
        build(verl.RewardManager), replace(made_score(5.0), unrouted=("own",))
    ) == [{"score": 5, "acc": 5}]


async def test_compute_score_passes_acc(list_keys, scorer):
    scorer.instead = [by_function(-1, acc=0)]
    assert await verl.compute_score("", "13", "12", {"prompt": "Add."}) == {
        "score": -0.75,
        "acc": 0,
    }


async def test_a_function_gets_the_text_without_its_eos(list_keys, scorer):
    await score(build(verl.RewardManager), "12<|im_end|>")
    assert scorer.rows[-1][0]["@trainer"]["@text"] == "12"
