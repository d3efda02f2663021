"""Behind each hook, a function in the service gets what its trainer would pass to it."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support import trainer_functions as own
from support.rollouts import generate, make_tokenizer
from support.serving import client_of, deployed, until

from cluster import HttpClient, RewardService
from cluster.errors import IncompleteInput, NotApplicable, TooLong
from cluster.integrations import ms_swift, openrlhf, service, slime, trl, verl
from cluster.serving.status.status import snapshot

pytestmark = pytest.mark.ray
APP = "functions"
MODULE = "support.trainer_functions"
POLICY = Path(__file__).parents[1] / "release/6470f96e/policy"
CHAT = [{"role": "user", "content": "Add."}]
REWARDS = {
    "quality": {"model": True},
    "trl": {"call": f"{MODULE}:for_trl"},
    "verl": {"call": f"{own.__file__}:for_verl", "kwargs": {"bonus": 2}},
    "openrlhf": {"call": f"{MODULE}:for_openrlhf"},
    "slime": {"call": f"{MODULE}:for_slime"},
    "swift": {"call": f"{MODULE}:ForSwift", "kwargs": {"scale": 2}},
    "shortest": {"call": f"{MODULE}:shortest", "group": True},
    "own": {"call": f"{MODULE}:own"},
}
ROUTES = {name: [name] for name in REWARDS} | {"both": ["quality", "trl"]}


@pytest.fixture
def made_up_ids(monkeypatch):
    """No tokenizer decodes these tests' `completion_ids`, so the hook is to send TRL's text."""
    monkeypatch.setenv("REWARD_CLUSTER_POLICY", "")


@pytest.fixture(scope="module")
def app(ray_cluster, configure, http_port):
    config = configure(rewards=REWARDS, total={"route": "task", "routes": ROUTES})
    with deployed(config, APP, {}, route_prefix=f"/{APP}"):
        yield f"http://127.0.0.1:{http_port}/{APP}"


@pytest.fixture(autouse=True)
def url(app, monkeypatch):
    monkeypatch.setenv("REWARD_CLUSTER_URL", app)
    service.hook_service.cache_clear()
    yield app
    service.hook_service.cache_clear()


async def test_verls_manager_sends_the_rollout_and_its_columns(url, caplog):
    tokenizer = make_tokenizer("qwen2_5")
    rollout = generate("qwen2_5", "tool call")
    reward = {"reward_kwargs": {"fields": ["task"]}}
    manager = verl.RewardManager({"reward": reward}, tokenizer)

    prompt, ids = (torch.tensor(tokenizer.encode(text)) for text in rollout[:2])
    item = SimpleNamespace(
        batch={"prompts": prompt, "responses": ids},
        non_tensor_batch={
            "raw_prompt": CHAT,
            "prompt_len": len(prompt),
            "response_len": len(ids),
            "data_source": "sums",
            "reward_model": {"ground_truth": "12"},
            "__num_turns__": 2,
            "extra_info": {"task": "verl", "handle": object()},
        },
    )
    text = tokenizer.decode(ids, skip_special_tokens=True)
    expected = own.for_verl("sums", text, "12", {"num_turns": 2}, bonus=2)["score"]

    result = await manager.run_single([item])
    assert result["reward_score"] == expected > 2
    assert result["reward_extra_info"] == {"score": expected, "acc": expected, "calls": 1}

    def list_names():
        return {name for run in snapshot(APP).runs for s in run.steps for name in s.rewards}

    await asyncio.to_thread(until, lambda: "verl.calls" in list_names())


async def test_the_other_hooks_send_what_their_trainers_pass():
    info = {"prompt": "Add.", "task": "verl"}
    found = await verl.compute_score("sums", " 12 ", "12", info, fields=["task"])
    assert found["score"] == own.for_verl("sums", " 12 ", "12")["score"]

    metadata = {"task": "slime", "hint": [1]}
    sample = SimpleNamespace(
        prompt=CHAT, response=" 12 ", label="12", metadata=metadata, loss_mask=None, tokens=[4, 5]
    )
    hook = slime.reward_func_of(fields=["task"], policy="")
    assert await hook(None, sample) == await own.for_slime(None, sample)
    vars(sample).update(tool_call_count=4, custom_rm_path=None, trace=[object()])
    vars(sample).update(output="cut \ud83d", power=10**5000)
    for metadata["attribute"] in ("tool_call_count", "custom_rm_path", "absent"):
        assert await hook(None, sample) == await own.for_slime(None, sample)
    unsent = {"trace": IncompleteInput, "output": TooLong, "power": IncompleteInput}
    for name, error in unsent.items():
        metadata["attribute"] = name
        with pytest.raises(error, match=f"reads `sample.{name}`"):
            await hook(None, sample)

    hook = type("Hook", (ms_swift.AsyncRewardCluster,), {"component": "swift"})()
    columns = {"messages": [[*CHAT, {"role": "assistant", "content": " 12"}]]}
    columns["response_token_ids"] = [[4, 5]]
    direct = own.ForSwift(SimpleNamespace(scale=2))
    assert await hook([" 12"], **columns) == await direct([" 12"], **columns)


def test_openrlhfs_hook_sends_the_query_and_the_label():
    prompt = "<|im_start|>user\nAdd.<|im_end|>\n<|im_start|>assistant\n"
    arguments = [f"{prompt} 12<|im_end|>"], [prompt], ["openrlhf"]
    hook = openrlhf.reward_func_of(label="task")
    assert hook(*arguments)["rewards"].tolist() == own.for_openrlhf(*arguments)["rewards"]


def test_a_plain_call_keeps_the_text_of_a_pair(url):
    prompt = "<|im_start|>user\nAdd.<|im_end|>\n<|im_start|>assistant\n"
    row = {"task": "verl", "data_source": "sums", "ground_truth": "12", "extra_info": {}}
    text = " 12\n<|im_end|>"
    history = [*CHAT, {"role": "assistant", "content": "Hm?"}, *CHAT]
    chats = [(prompt, text), (history, text), [*history, {"role": "assistant", "content": text}]]
    with HttpClient(url) as client:
        *pairs, messages = client.score(chats, fields=[row] * 3)
        [parsed] = client.score([chats[-1][-2:]], fields=[row], step=1)
    assert [each.reward for each in pairs] == [own.for_verl("sums", text, "12")["score"]] * 2
    assert {type(messages), type(parsed)} == {IncompleteInput}


@pytest.mark.usefixtures("made_up_ids")
def test_none_leaves_a_component_out_and_invents_no_total(url):
    rows = [{"task": task, "topic": "other", "completion_ids": [1]} for task in ("both", "trl")]
    with HttpClient(url) as client:
        partly, nothing = client.score([(CHAT, "12")] * 2, fields=rows)
    assert partly.reward == partly.components["quality"].value
    assert "trl" in partly.unrouted
    assert isinstance(nothing, NotApplicable)
    columns = {"task": ["trl"], "topic": ["other"], "completion_ids": [[1]]}
    assert trl.reward_func(fields=["task"], failed=-5)(["Add."], ["12"], **columns) == [None]


@pytest.mark.usefixtures("made_up_ids")
def test_a_function_in_our_convention_sees_only_its_fields():
    with client_of(APP) as actor:
        hook = trl.reward_func(RewardService(client=actor).score, fields=["task"])
        columns = {"task": ["own", "trl"], "topic": ["sums"] * 2, "completion_ids": [[1], [2]]}
        direct = own.for_trl(["Add."] * 2, ["12"] * 2, **columns)
        assert hook(["Add."] * 2, ["12"] * 2, **columns) == [1, direct[1]]


def test_a_group_reaches_the_function_whole():
    hook = trl.reward_func(group_size=2, fields=["task"])
    texts = ["a", "bb", "", "ccc"]
    assert hook(["Add."] * 4, texts, task=["shortest"] * 4) == [1, 0, None, 0]


@pytest.mark.usefixtures("made_up_ids")
def test_a_hook_that_could_not_ask_at_first_asks_again(monkeypatch):
    hook = trl.reward_func(fields=["task"])
    columns = {"topic": ["sums"], "completion_ids": [[1]]}
    answers = iter([lambda *_: {}, HttpClient.function_inputs])
    monkeypatch.setattr(HttpClient, "function_inputs", lambda *args: next(answers)(*args))
    for _ in range(2):
        found = hook(["Add."], ["12"], task=["trl"], **columns)
        assert found == own.for_trl(["Add."], ["12"], **columns)


@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")
def test_trl_trains_with_its_function_and_the_model(tmp_path):
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    class Trainer(GRPOTrainer):
        def _calculate_rewards(self, *arguments):
            steps.append(super()._calculate_rewards(*arguments))
            return steps[-1]

    steps = []
    rows = [
        {"prompt": [{"role": "user", "content": f"Count to {i}."}], "task": "both", "topic": topic}
        for i, topic in enumerate(["sums", "sums", "sums", "other"] * 2)
    ]
    config = GRPOConfig(
        str(tmp_path),
        max_steps=4,
        per_device_train_batch_size=8,
        num_generations=4,
        max_completion_length=6,
        reward_weights=[1, 0, 0, 0],
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        report_to="none",
        save_strategy="no",
    )

    functions = [trl.reward_func(fields=["task"]), *trl.reward_funcs("quality", "trl"), own.for_trl]
    Trainer(str(POLICY), functions, config, Dataset.from_list(rows)).train()

    total, quality, served, direct = torch.cat(steps).T
    assert len(direct) == 32
    assert direct.isnan().sum() == 8
    torch.testing.assert_close(served, direct, rtol=0, atol=0, equal_nan=True)
    torch.testing.assert_close(total, quality + direct.nan_to_num())
