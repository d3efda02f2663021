"""A rollout gets the same token ids and the same `Response` through every entry point.

The simulated model's reward is a hash of the ids, and a function adds a hash of the response. Both
are expected from the original messages, rendered by Transformers.
"""

import asyncio
from itertools import product

import numpy as np
import pyarrow as pa
import pytest
import ray
from ray import serve
from support.groups import read_lines, write_lines
from support.public_templates import answer, user
from support.response_hash import hash_texts
from support.rollouts import ROLLOUTS, TOOLS, generate, make_tokenizer, render
from support.serving import client_of, deploy, get, until
from transformers import AutoModelForSequenceClassification, LlamaConfig

from cluster import ChatWithTools, EngineConfig, HttpClient, OfflineScorer, RewardService
from cluster.integrations import ms_swift, openrlhf, ray_data, service, skyrl, trl, verifiers
from cluster.offline.score_file import score_file
from cluster.serving.replica.backends import fake_reward
from cluster.serving.status.status import snapshot

pytestmark = pytest.mark.ray

APP = "entries"
POLICY = "gptoss"
MODEL = "qwen3"
KINDS = ("plain", "system", "multi-turn", "reasoning", "cut off")
REWARDS = {"quality": {"model": True}, "seen": {"call": "support.response_hash:hash_response"}}
OWN_TEMPLATE = (
    "{% for m in messages %}<|turn|>{{ m['role'] }}<|text|>{{ m['content'] }}<|done|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|turn|>assistant<|text|>{% endif %}"
)
"""A template that no built-in frame reads."""


def save_model(folder, tokenizer):
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 1}
    config = LlamaConfig(vocab_size=len(tokenizer), num_hidden_layers=1, num_labels=1, **sizes)
    AutoModelForSequenceClassification.from_config(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


def expect(tokenizer, chat):
    """Return the model's reward and the function's."""
    *before, last = chat.messages
    texts = [m["content"] for m in before] + [last.get("reasoning_content", ""), last["content"]]
    return fake_reward(tokenizer.encode(render(tokenizer, chat)), "r1"), hash_texts(texts)


def split(score):
    return score.components["quality"].value, score.components["seen"].value


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    policy = tmp_path_factory.mktemp(POLICY)
    make_tokenizer(POLICY).save_pretrained(policy)
    model = save_model(tmp_path_factory.mktemp(MODEL), make_tokenizer(MODEL))
    return {"model": model, "policy": str(policy), "bos": "template"}


@pytest.fixture(scope="module")
def deploy_app(ray_cluster, configure, http_port):
    def deploy_app(engine, rewards=REWARDS):
        deploy(configure(engine=engine, rewards=rewards), APP, {}, route_prefix=f"/{APP}")
        return f"http://127.0.0.1:{http_port}/{APP}"

    yield deploy_app
    serve.delete(APP)


def list_hook_rewards(prompt, response, tools):
    """Yield the total reward of each hook that can send an untemplated prompt with these tools."""
    completion = [answer(response)]
    columns = {"tools": [tools]} if tools else {}
    yield ms_swift.RewardCluster()([response], [[*prompt, *completion]], **columns)[0]
    state = {"tool_defs": tools}
    yield asyncio.run(verifiers.reward_func(-9.0)(prompt, completion, state=state))
    table = pa.table({"prompt": [prompt], "response": [response], **columns})
    yield ray_data.score_table(table, None, None, None)["reward"][0].as_py()
    if not tools:
        yield trl.reward_func()([prompt], [completion])[0]
        env = skyrl.environment(object)()
        env.init(prompt)
        yield env.step(response)["reward"]


def test_every_entry_point_reads_a_rollout_alike(deploy_app, engine, tmp_path, monkeypatch):
    url = deploy_app(engine)
    tokenizer = make_tokenizer(MODEL)
    monkeypatch.setenv("REWARD_CLUSTER_URL", url)
    service.hook_service.cache_clear()
    sent = []
    chats = []
    rows = []
    for kind, tools in product(KINDS, ((), TOOLS)):
        prompt, response, _ = generate(POLICY, kind)
        chat = ChatWithTools(ROLLOUTS[kind].messages, tools)
        before = chat.messages[:-1]
        total = sum(expect(tokenizer, chat))
        forms = [chat, ChatWithTools((before, response), tools)]
        forms += [] if tools else [(before, response), (prompt, response), prompt + response]
        sent = sent + forms
        chats = chats + [chat] * len(forms)
        rows.append(({"prompt": before, "response": response, "tools": [*tools]}, total))
        by_hooks = [*list_hook_rewards(before, response, [*tools])]
        if not tools:
            by_hooks += openrlhf.reward_func([prompt + response], [prompt], [""])[
                "rewards"
            ].tolist()
        assert by_hooks == pytest.approx([total] * len(by_hooks), abs=1e-5), (kind, tools)
    service.hook_service.cache_clear()
    sent.append(([user("Count."), answer("One,")], " two.<|return|>"))
    chats.append(ChatWithTools([user("Count."), answer("One, two.")]))

    expected = [expect(tokenizer, chat) for chat in chats]
    with client_of(APP) as actor:
        assert [*map(split, get(actor.score.remote(sent)))] == expected
        stream = actor.score_stream.options(num_returns="streaming").remote(sent)
        assert [split(score) for _, score in sorted(map(ray.get, stream))] == expected
    for client in (RewardService(APP), HttpClient(url)):
        assert [*map(split, client.score(sent))] == expected
    offline = OfflineScorer.load(EngineConfig(**engine, device="cpu"))
    found = [fake_reward(encoding.input_ids, "r1") for encoding in offline.encode(sent)]
    assert found == [reward for reward, _ in expected]
    write_lines(tmp_path / "in.jsonl", [row for row, _ in rows])
    score_file(str(tmp_path / "in.jsonl"), tmp_path / "out.jsonl", url=url)
    found = [row["reward"] for row in read_lines(tmp_path / "out.jsonl")]
    assert found == pytest.approx([total for _, total in rows])


def test_the_models_template_reads_text_for_every_consumer(deploy_app, tmp_path):
    tokenizer = make_tokenizer.__wrapped__(MODEL)
    tokenizer.add_special_tokens(
        {"additional_special_tokens": ["<|turn|>", "<|text|>", "<|done|>"]}
    )
    tokenizer.chat_template = OWN_TEMPLATE

    opening = [user("Hi"), answer("Hello."), user("Go on.")]
    chats = [ChatWithTools([*opening, answer("More." * n)]) for n in (1, 2, 4)]
    texts = [render(tokenizer, chat) for chat in chats]
    expected = [expect(tokenizer, chat) for chat in chats]
    url = deploy_app({"model": save_model(tmp_path, tokenizer), "bos": "template"})

    with client_of(APP) as actor:
        scores = get(actor.score.remote(texts, per_turn=True, transforms=["centre"], step=1))
        assert [*map(split, scores)] == expected

        alone = get(actor.score.remote(texts, rewards=["seen"]))
        assert [score.reward for score in alone] == [seen for _, seen in expected]

        until(lambda: any(1 in steps for steps in snapshot(APP, 60.0).jobs.values()))
    [step] = [steps[1] for steps in snapshot(APP, 60.0).jobs.values() if 1 in steps]

    first_turn, _ = expect(tokenizer, ChatWithTools(opening[:2]))
    assert [score.turn_rewards for score in scores] == [(first_turn, r) for r, _ in expected]
    totals = [sum(pair) for pair in expected]
    assert step["reward"].by_length == pytest.approx(np.corrcoef(totals, (1, 2, 4))[0, 1])
    centred = [total - sum(totals) / 3 for total in totals]
    assert [score.transformed_reward for score in scores] == pytest.approx(centred)

    assert [*map(split, HttpClient(url).score(texts))] == expected
