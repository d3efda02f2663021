"""One sample reaches the model and the rules alike from a file, a hook and HTTP."""

import asyncio
import json
from functools import cache
from types import SimpleNamespace

import httpx
import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st
from support.public_templates import answer, system, user
from support.rollouts import CALL, RESULT, SOURCES, TOOLS, WEATHER, make_tokenizer
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers
from transformers import PreTrainedTokenizerFast

from cluster.config import EngineConfig
from cluster.data.converter import BUILT_IN
from cluster.data.files.formats import ask_of
from cluster.data.files.jsonl import Row
from cluster.data.response import parse_response
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.policy import load_converter
from cluster.integrations import openrlhf, slime, trl, verifiers
from cluster.integrations.service import hook_service
from cluster.offline.score_rows import score_rows

UNTRIMMED = (
    "{% for m in messages %}<|start_header_id|>{{ m.role }}<|end_header_id|>{{ m.content }}"
    "<|eot_id|>{% endfor %}"
)
IN_WORDS = (
    "{% for m in messages %}{{ m.role | capitalize }}: {{ m.content + '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
WORDS = st.sampled_from(["Add", "7 + 5", "12.", "a\nb", "x  y", "{1}", "so:"])
TEXTS = st.lists(WORDS, min_size=1, max_size=3).map(" ".join)
RESPONSES = st.builds(
    str.format, st.sampled_from(["{}", "<think>{}", "<think>Hm</think>{}", "Hm</think> {}"]), TEXTS
)
seeded = settings(
    max_examples=8,
    phases=(Phase.explicit, Phase.generate),
    deadline=None,
    derandomize=True,
    suppress_health_check=list(HealthCheck),
)


def make_sentencepiece(template):
    """Return a tokenizer like Phi-3's, which decodes a space for the line break after a marker."""
    characters = ["▁", "\n", *map(chr, range(33, 127))]
    core = Tokenizer(models.BPE({each: i for i, each in enumerate(characters)}, []))
    core.normalizer = normalizers.Sequence(
        [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
    )
    core.decoder = decoders.Metaspace()
    markers = [f"<|{name}|>" for name in ("system", "user", "assistant", "end", "endoftext")]
    core.add_special_tokens([AddedToken(m, rstrip=True, normalized=False) for m in markers])
    return PreTrainedTokenizerFast(
        tokenizer_object=core, eos_token=markers[-1], chat_template=template
    )


@pytest.fixture(scope="module")
def load_policy(tmp_path_factory):
    @cache
    def load(name):
        template = {"phi3": SOURCES["phi3"], "words": IN_WORDS}.get(name)
        tokenizer = make_sentencepiece(template) if template else make_tokenizer(name)
        folder = str(tmp_path_factory.mktemp(name))
        tokenizer.save_pretrained(folder)
        config = EngineConfig(model="tiny", policy=folder, chat_template=UNTRIMMED)
        return tokenizer, folder, ChatEncoder.load(config)

    return load


@pytest.fixture
def send(url, scorer, load_policy):
    """Yield a function that returns, for each way to send a sample, what is scored."""

    def send(name, prompt, response, chat=None):
        tokenizer, folder, scorer.encoder = load_policy(name)
        whole = prompt + response
        decoded, start = (tokenizer.decode(tokenizer.encode(text)) for text in (whole, prompt))
        sample = SimpleNamespace(
            prompt=prompt, response=response, loss_mask=None, label=None, metadata={}
        )
        args = SimpleNamespace(hf_checkpoint=folder)
        found = {}

        def record(way, reward):
            [received], *_ = scorer.asked.pop()
            found[way] = reward, parse_response(received, converter=load_converter(folder))

        items = {"pair": {"prompt": prompt, "response": response}}
        if chat:
            items["messages"] = {"messages": chat}
            items["decoded pair"] = {"prompt": start, "response": decoded.removeprefix(start)}
            items |= {"whole": {"text": whole}, "decoded whole": {"text": decoded}}
        for form, item in items.items():
            reply = http.post("/v1/score", json={"conversations": [item]}).raise_for_status()
            record(f"HTTP, {form}", reply.json()["results"][0]["reward"])
            row = {"messages": item["text"]} if "text" in item else item
            [scored] = score_rows([Row(1, row)], hook_service().score)
            record(f"file, {form}", scored.value["reward"])
        record("TRL", trl.reward_cluster([prompt], [response])[0])
        record("slime", asyncio.run(slime.reward_func(args, sample)))
        rewards = openrlhf.reward_func_of(policy=folder)([decoded], [prompt], [None])["rewards"]
        record("OpenRLHF", pytest.approx(rewards.item()))
        return found

    with httpx.Client(base_url=url, timeout=None) as http:
        yield send


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "stop"), [("qwen2_5", "<|im_end|>"), ("phi3", "<|end|>"), ("phi3", "")]
)
@seeded
@given(turns=st.lists(TEXTS, min_size=1, max_size=4), response=RESPONSES)
@example(turns=["Add"], response="")
@example(turns=["Hi", "Hello.", "Add"], response="")
@example(turns=["Be brief.", "Hi", "Hello.", "Add"], response="12")
def test_a_templated_chat_is_scored_as_its_messages(send, load_policy, name, stop, turns, response):
    roles = [system] * (1 - len(turns) % 2) + [user, answer, user]
    chat = [role(text) for role, text in zip(roles, turns, strict=False)]
    tokenizer = load_policy(name)[0]
    prompt = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
    found = send(name, prompt, response + stop, [*chat, answer(response)])
    assert found == dict.fromkeys(found, found["HTTP, messages"])


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["qwen2_5", "words"])
@seeded
@given(
    start=st.sampled_from(["", "Reason first.\nUser: "]),
    question=TEXTS,
    end=st.sampled_from(["", "\n<think>\n", "\nAssistant:", "\nAssistant: <think>"]),
    response=RESPONSES,
)
@example(start="", question="Add", end="\n<think>\n", response="12")
def test_a_plain_prompt_is_scored_alike(send, name, start, question, end, response):
    if name == "words" and "Assistant" in end:
        start = "System: Be brief.\nUser: "
    found = send(name, start + question + end, response)
    assert found == dict.fromkeys(found, found["HTTP, pair"])
    if "<think>" in end:
        assert found["file, pair"][1].finished == ("</think>" in response)


@pytest.mark.parametrize(
    "saved",
    [
        {"tool_defs": [tool["function"] | {"strict": None} for tool in TOOLS]},
        {"info": {"oai_tools": json.dumps(TOOLS)}},
    ],
)
async def test_a_rollout_that_verifiers_saved_is_read_as_in_its_hook(url, scorer, saved):
    scorer.instead = [*await asyncio.to_thread(hook_service().score, [("Hi", "Yes")])]
    completion = [CALL, RESULT, answer("No.")]
    await verifiers.reward_func(-1.0)([WEATHER], completion, state={"oai_tools": TOOLS})
    completion[0] = CALL | {"tool_calls": [*map(json.dumps, CALL["tool_calls"])]}
    row = {"prompt": [WEATHER], "completion": completion, **saved}
    [sent], *_ = scorer.asked.pop()
    assert BUILT_IN.read(*ask_of(row).conversations) == BUILT_IN.read(sent)
    assert isinstance(ask_of(row, {"tools": ""}).conversations[0], list)
