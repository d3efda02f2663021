"""Every hook gives the same rollout the same reward and leaves the trainer's data unchanged."""

import asyncio
import json
from copy import deepcopy
from dataclasses import replace
from types import SimpleNamespace

import httpx
import numpy as np
import pyarrow as pa
import pytest
from pydantic import BaseModel
from support.http import made_score

from cluster.config import EngineConfig, RewardConfig, TotalConfig
from cluster.data.conversation import Reader
from cluster.encoding.tokenizer import load_tokenizer
from cluster.errors import InvalidInput, NotFinite, RewardError, TooLong
from cluster.integrations import ms_swift, nemo_rl, openrlhf, ray_data, skyrl, trl, verifiers, verl
from cluster.integrations.progress import get_verl_progress
from cluster.rewards.plan import RewardPlan
from cluster.types import ChatWithTools, Component

pytestmark = pytest.mark.usefixtures("url")
FAILED = -77.0


def message(role, content):
    return {"role": role, "content": content}


USER = message("user", "What is 7 + 5?")


def score(hook, prompt, text):
    """Call a hook as its trainer does. A final assistant message in `prompt` is a prefill."""
    completion = [message("assistant", text)]
    prefill = prompt[-1]["content"] if prompt[-1]["role"] == "assistant" else ""
    history = prompt[:-1] if prefill else prompt
    whole = [*history, message("assistant", prefill + text)]
    templated = "".join(f"<|im_start|>{m['role']}\n{m['content']}<|im_end|>\n" for m in history)
    templated += f"<|im_start|>assistant\n{prefill}"
    match hook:
        case "trl":
            return trl.reward_func(failed=FAILED)([prompt], [completion])[0]
        case "trl async":
            return asyncio.run(trl.async_reward_func(failed=FAILED)([templated], [text]))[0]
        case "verl":
            info = {"prompt": np.array(prompt, object), "num_turns": np.int32(2)}
            return verl.compute_score_sync("", text, None, info, failed=FAILED)["score"]
        case "verl batch":
            infos = [{"prompt": prompt}]
            return verl.compute_score_batch([""], [text], None, infos, failed=FAILED)[0]["score"]
        case "openrlhf":
            func = openrlhf.reward_func_of(failed=FAILED)
            return func([templated + text], [templated], [None])["rewards"].item()
        case "ms-swift":
            return type("Hook", (ms_swift.RewardCluster,), {"failed": FAILED})()([text], [whole])[0]
        case "skyrl":
            env = skyrl.environment(object)(failed=FAILED)
            env.init(prompt)
            step = env.step(text)
            assert step.get("postprocessed_action") is None
            return step["reward"]
        case "nemo-rl":
            log = [message("user", templated), *completion]
            return nemo_rl.RewardModel({"failed": FAILED}).step([log], [{}]).rewards.item()
        case "verifiers":
            return asyncio.run(verifiers.reward_func(FAILED)(prompt, completion))
        case "verifiers group":
            return asyncio.run(verifiers.group_reward_func(FAILED)([prompt], [completion]))[0]
        case "verifiers trace":
            return asyncio.run(verifiers.trace_reward(SimpleNamespace(messages=whole)))
        case "ray data":
            table = pa.table({"prompt": [prompt], "response": [text]})
            return ray_data.score_table(table, None, None, None)["reward"][0].as_py()


WITH_FAILED = ["trl", "trl async", "verl", "verl batch", "openrlhf", "ms-swift", "skyrl"]
WITH_FAILED += ["nemo-rl", "verifiers", "verifiers group"]
ROLLOUTS = [
    ([USER], "", "It is 12."),
    ([USER], "", ""),
    ([USER, message("assistant", "13"), USER], "", ""),  # It is not an episode that a user ends.
    ([USER], "It is", " 12."),
    ([USER], "<think>\n", "Add.\n</think>\n\n12"),
    ([USER], "<think>\n", "Maybe <think> it"),
    ([message("system", "Be terse."), USER, message("assistant", "13"), USER], "", "答案是12。"),
    ([USER], "", "No.<|im_end|>\n<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\nHello!"),
]


@pytest.fixture(scope="module")
def tiny_tokenizer():
    return load_tokenizer(EngineConfig(model="tiny"))


@pytest.mark.parametrize("hook", [*WITH_FAILED, "verifiers trace", "ray data"])
def test_same_rollouts_get_same_rewards(hook, reward, tiny_tokenizer):
    for history, prefill, text in ROLLOUTS:
        whole = [*history, message("assistant", prefill + text)]
        rendered = tiny_tokenizer.apply_chat_template(whole, tokenize=False)
        ids = tiny_tokenizer.encode(rendered.replace(tiny_tokenizer.bos_token, ""))
        prompt = [*history, message("assistant", prefill)] if prefill else history
        original = deepcopy(prompt)
        assert score(hook, prompt, text) == pytest.approx(reward(ids)), text
        assert prompt == original


@pytest.mark.thorough
@pytest.mark.parametrize("hook", WITH_FAILED)
def test_only_sample_faults_are_substituted(hook, scorer):
    assert score(hook, [USER], "word " * 10_000) == FAILED
    if hook != "openrlhf":  # In its single text, the prompt could be the cause.
        assert score(hook, [USER], "\ud800") == FAILED
    for error in (InvalidInput("the template drops tool calls"), NotFinite("NaN weights")):
        scorer.instead = [error]
        with pytest.raises(type(error)):
            score(hook, [USER], "12")


@pytest.mark.thorough
@pytest.mark.parametrize("hook", WITH_FAILED)
def test_the_first_use_of_failed_is_logged_with_the_remedy(hook, caplog):
    for n in (10_000, 11_000):
        score(hook, [USER], "word " * n)
    [line] = list_warnings(caplog)
    assert f"`failed={FAILED}`" in line
    assert "truncate" in line


def list_warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]


def substituted(cause):
    component = Component(None, "call own:f", "scoring_failed", cause, substitute=0.0)
    return replace(made_score(0.0), components={"own": component})


@pytest.mark.thorough
@pytest.mark.parametrize("hook", [*WITH_FAILED, "verifiers trace", "ray data"])
def test_if_failed_is_logged_once_for_each_cause(hook, scorer, caplog):
    for cause in ("`timeout_s`", "`timeout_s`", "`memory_mib`"):
        scorer.instead = [substituted(cause)]
        score(hook, [USER], "12")
    assert [line.split()[-1] for line in list_warnings(caplog)] == ["`timeout_s`", "`memory_mib`"]
    assert "`if_failed: 0` of the reward 'own'" in caplog.text


@pytest.mark.parametrize("hook", [*WITH_FAILED, "verifiers trace", "ray data"])
def test_a_components_warning_is_logged_once(hook, scorer, caplog):
    component = Component(1.0, "rule length", warning="It misses the episode.")
    scorer.instead = [replace(made_score(1.0), components={"short": component})]
    for _ in range(2):
        score(hook, [USER], "12")
    assert list_warnings(caplog) == ["It misses the episode."]


@pytest.mark.parametrize("completion", ["", [], [message("assistant", None)]])
def test_each_form_of_an_empty_completion_is_an_empty_turn(completion, reward):
    prompt = [USER, message("assistant", "13"), USER]
    expected = pytest.approx(reward([*prompt, message("assistant", "")]))
    assert trl.reward_cluster([prompt], [completion]) == [expected]
    assert asyncio.run(verifiers.reward_func(FAILED)(prompt, completion)) == expected


def test_later_substitutes_are_counted_once_at_growing_intervals(scorer, caplog):
    scorer.instead = [substituted(f"the reply was {'x' * i!r}") for i in range(99)]
    texts = ["12"] * 99
    for counts in (["A", "10"], ["A", "10", "100"]):
        verl.compute_score_batch(texts, texts, None, [{"prompt": "Hi"}] * 99, components=["own"])
        assert [line.split()[0] for line in list_warnings(caplog)] == counts


def test_a_constant_function_gets_one_warning(scorer, caplog):
    constant = {"flat": Component(0.0, "call own:f"), "format": Component(1.0, "rule regex")}
    scorer.instead = [
        replace(made_score(0.0), components=constant | {"rare": Component(i // 99, "call own:g")})
        for i in range(100)
    ]
    for _ in range(6):
        trl.reward_cluster(["Hi"] * 100, ["12"] * 100)
    [line] = list_warnings(caplog)
    assert "'flat'" in line


def test_breaker_spans_calls_of_one_sample(scorer):
    scorer.instead = [TooLong("too long")]
    assert [score("skyrl", [USER], "12") for _ in range(31)] == [FAILED] * 31
    with pytest.raises(RewardError, match="32 of the last 32"):
        score("skyrl", [USER], "12")


def test_breaker_does_not_lift_the_penalty_in_a_rubric_that_turns_errors_into_zero(scorer):
    scorer.instead = [TooLong("too long")]
    assert [score("verifiers", [USER], "12") for _ in range(33)] == [FAILED] * 33


def test_columns_follow_if_failed_and_routes(scorer):
    timed_out = Component(None, "rule math", "scoring_failed", "timeout", substitute=-1.0)
    scorer.instead = [
        replace(made_score(-1.0), components={"correct": timed_out}),
        replace(made_score(2.0), unrouted=("correct",)),
    ]
    [correct] = trl.reward_funcs("correct")
    texts = ["a", "b"]
    assert asyncio.run(correct(texts, texts)) == [-1, None]
    infos = [{"prompt": "Hi"}] * 2
    results = verl.compute_score_batch(texts, texts, None, infos, components=["correct"])
    assert results == [{"score": -1, "correct": -1}, {"score": 2, "correct": 0}]


def last_request(scorer):
    return Reader(None)(scorer.asked[-1][0][0])


class Tool(BaseModel):
    name: str = "add"
    strict: bool | None = None


def test_tools_reach_the_service(scorer):
    scorer.instead = [made_score(1.0)]
    tools = [{"type": "function", "function": {"name": "add"}}]
    answer = message("assistant", "12")
    state = {"tool_defs": [Tool()]}
    chat = [USER, message("assistant", "") | {"tool_calls": tools}, message("tool", "12"), answer]
    swift = [USER, message("tool_call", '{"name": "add"}'), message("tool_response", "12"), answer]

    ms_swift.RewardCluster()(["12"], [swift], tools=[json.dumps(tools)])
    assert last_request(scorer) == ChatWithTools(chat, tools)

    for call in (
        verifiers.trace_reward(SimpleNamespace(messages=chat, tools=[Tool()])),
        verifiers.reward_func(FAILED)([USER], chat[1:], state=state),
        verifiers.group_reward_func(FAILED)([[USER]], [chat[1:]], states=[state]),
    ):
        asyncio.run(call)
        assert last_request(scorer) == ChatWithTools(chat, tools)

    asyncio.run(verifiers.reward_func(FAILED, send_tools=False)([USER], chat[1:], state=state))
    assert last_request(scorer) == chat


def test_ms_swift_rejects_images_only_where_a_model_scores(reward, scorer):
    rewards = {"quality": RewardConfig(model=True), "correct": RewardConfig(call="a:b")}
    scorer.plan = RewardPlan(rewards, TotalConfig())

    def run(**settings):
        hook = type("Hook", (ms_swift.RewardCluster,), settings)()
        return hook(["12"], [[USER, message("assistant", "12")]], images=[["a.png"]], a=["12"])

    with pytest.raises(InvalidInput, match="item 0: the sample has an image"):
        run(failed=FAILED)
    assert run(ignore=["images"]) == [reward(([USER], "12"))]
    assert run(component="correct", fields=["a"]) == [1]


def test_ms_swift_sends_no_images_for_a_row_that_is_routed_to_a_rule(scorer):
    rewards = {"quality": RewardConfig(model=True), "correct": RewardConfig(call="a:b")}
    total = TotalConfig(route="task", routes={"math": ["correct"], "chat": ["quality"]})
    scorer.plan = RewardPlan(rewards, total)
    hook = type("Hook", (ms_swift.RewardCluster,), {"fields": ["task"]})()
    chat = [USER, message("assistant", "12")]
    hook(["12"], [chat], images=[["a.png"]], task=["math"])
    assert last_request(scorer) == chat
    with pytest.raises(InvalidInput, match="item 1: the sample has an image"):
        hook(["12"] * 2, [chat] * 2, images=[["a.png"]] * 2, task=["math", "chat"])


@pytest.mark.parametrize("media", ["refuse", "send", "ignore"])
def test_openrlhf_reports_an_image_that_only_its_query_shows(reward, scorer, media):
    scorer.plan = RewardPlan({"quality": RewardConfig(model=True, media=media)}, TotalConfig())
    prompt = "<|im_start|>user\n<image>What colour?<|im_end|>\n<|im_start|>assistant\n"
    batch = [prompt.replace("<image>", "<image>" * 576) + "red"], [prompt], [None]
    if media != "ignore":
        with pytest.raises(InvalidInput, match="did not pass any pixels"):
            openrlhf.reward_func_of(failed=FAILED)(*batch)
    else:
        rewards = openrlhf.reward_func_of()(*batch)["rewards"]
        assert rewards.item() == pytest.approx(reward((prompt, "red")))


def test_verl_splits_multi_turn_rollouts_by_its_turn_count(scorer):
    def run(text, **settings):
        info = {"prompt": [USER], "num_turns": 4}
        return verl.compute_score_sync("", text, None, info, failed=FAILED, **settings)["score"]

    call = '<tool_call>\n{"name": "add"}\n</tool_call>'
    text = f"{call}\nuser\n<tool_response>\n12\n</tool_response>\nassistant\nIt is 12."

    run(text)
    turns = [message("assistant", call), message("tool", "12"), message("assistant", "It is 12.")]
    assert last_request(scorer) == [USER, *turns]

    assert run(f"{text}\nuser\nHi\nassistant\nHello!") == FAILED

    for output in ("/home/user", "def get(self):\n    return self.model\n", "a\nassistant\nb"):
        run(text.replace("\n12\n", f"\n{output}\n"))
        assert last_request(scorer) == [USER, turns[0], message("tool", output.strip()), turns[2]]

    assert run("A template without role names.") == FAILED

    run(text, split_turns=False)
    assert last_request(scorer) == [USER, message("assistant", text)]


def test_synchronous_hooks_send_the_step(scorer):
    state = SimpleNamespace(global_step=12)
    for func in (trl.reward_cluster, trl.reward_func()):
        func(["Hi"], ["Hello"], trainer_state=state)
    ms_swift.RewardCluster()(["12"], [[USER, message("assistant", "12")]], trainer_state=state)
    assert scorer.steps == [13, 13, 13], "12 steps are finished"


@pytest.mark.parametrize(("mark", "step"), [("eval", 4), ("train", 5), (None, 5)])
def test_a_mark_in_the_data_sets_the_phase(scorer, url, mark, step):
    marked = {"reward_phase": mark}
    state = SimpleNamespace(global_step=4)

    trl.reward_cluster(["Hi"], ["12"], trainer_state=state, reward_phase=[mark])
    verl.compute_score_sync("", "12", extra_info=marked | {"prompt": "Hi", "global_steps": 4})
    labels = [marked | {"label": "12"}]
    openrlhf.reward_func(["Hi12"], ["Hi"], labels)
    httpx.post(
        f"{url}/get_reward",
        json={"query": ["Hi12"], "prompts": ["Hi"], "labels": labels},
        timeout=None,
    )

    found = [(options.step, options.phase) for options in scorer.options]
    assert found == [(step, mark)] * 2 + [(None, mark)] * 2
    assert scorer.rows[2:] == [[{"label": "12", "answer": "12"}]] * 2

    with pytest.warns(UserWarning, match="`reward_phase` in the dataset is 'test'"):
        assert len(trl.reward_cluster(["Hi"], ["12"], reward_phase=["test"])) == 1


@pytest.mark.parametrize("name", ["X-Reward-Phase", "X-Reward-Attempt", "X-Reward-First-Sample-Id"])
def test_an_invalid_header_is_named(url, name):
    body = {"conversations": []}
    headers = {name: "9" * 65}
    reply = httpx.post(f"{url}/v1/score", json=body, headers=headers, timeout=None)
    assert reply.json()["error"]["message"].startswith(f"{name} must ")


@pytest.mark.parametrize(
    ("weights", "is_synchronous", "phase"),
    [(2, True, "eval"), (1, True, "train"), (2, False, None)],
)
def test_only_a_synchronous_verl_validates_on_the_weights_of_its_step(
    weights, is_synchronous, phase
):
    info = {"global_steps": weights}
    columns = {"global_steps": np.int64(2)}
    assert get_verl_progress(None, info, columns, is_synchronous) == (2, phase)


def test_nested_and_numpy_fields_cross_http():
    fields = ["reward_model.ground_truth"]
    [correct] = trl.reward_funcs("correct", fields=fields)
    column = np.array([{"ground_truth": np.array("12")}])
    assert asyncio.run(correct(["Hi"], ["12"], reward_model=column)) == [1]
    settings = {"fields": fields, "components": ["correct"]}
    result = verl.compute_score_sync("", "12", np.array("12"), {"prompt": "Hi"}, **settings)
    assert result["correct"] == 1
