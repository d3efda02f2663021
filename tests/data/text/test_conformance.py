"""Every template that TRL ships, sent in each trainer's way, gets the ids of the original chat.

All run on a stand-in vocabulary. Some, and templates in plain words, also run on real ones, where
trainers decode what they send. `pytest -s -k enough` prints how many rollouts had each outcome.

`pytest -s tests/data/text/test_conformance.py` sends rollouts with reasoning, tools and several
turns in each of TRL's chat templates, in each trainer's way, on a stand-in vocabulary. It compares
their token ids with `apply_chat_template` on the original messages, for a reward model with the
same template, Llama 3's and Qwen3's. Chats that the reward model's template cannot express are not
counted.

The known limits get the ids of a chat with the same text: reasoning that stays in `<think>` tags,
and schema details that the policy's template does not write.
"""

import re
import shutil
from collections import Counter
from functools import cache, partial

import pytest
from support import policy_tokenizers as real
from support.public_templates import answer, on_day, system, user
from support.rollouts import KINDS, SOURCES, TOOL_SETS, generate, make_tokenizer, register, render

from cluster import ChatWithTools, Encoding
from cluster.data.rollout import read_rollout
from cluster.data.text.query import split_query
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.policy import load_converter
from cluster.errors import InvalidInput, ModelRefused

QUICK_TEMPLATES = ("llama3", "qwen2_5", "qwen3", "gemma")
OTHER_TEMPLATES = ("llama3", "qwen3")
"""FsfairX's template, which knows neither tools nor reasoning, and one that knows both."""
TOOL_KINDS = ("tool call", "tool result", *TOOL_SETS)

NAMED_TURNS = (
    "Think between <think> and </think>, then answer.\n\n{% for m in messages %}"
    "{{ '\\n\\n' if not loop.first }}{{ m.role | capitalize }}: {{ m.content + '\\n' }}"
    "{% endfor %}{% if add_generation_prompt %}Assistant:{% endif %}"
)
"""In the manner of R1-Zero. Its generation prompt is spaced unlike an earlier turn."""
LLAMA2 = (
    "{% for m in messages %}{% if m.role == 'user' %}{{ bos_token + '[INST] ' }}"
    "{% if loop.previtem and loop.previtem.role == 'system' %}"
    "{{ '<<SYS>>\\n' + loop.previtem.content + '\\n<</SYS>>\\n\\n' }}{% endif %}"
    "{{ m.content + ' [/INST]' }}{% elif m.role == 'assistant' %}"
    "{{ ' ' + m.content + ' ' + eos_token }}{% endif %}{% endfor %}"
)
REAL = {
    "SmolLM2": ("smollm2", SOURCES["smollm2"]),
    "Qwen2.5 on SmolLM2": ("smollm2", SOURCES["qwen2_5"]),
    "gpt-oss on SmolLM2": ("smollm2", SOURCES["gptoss"]),
    "Llama 3.1": ("llama3", SOURCES["llama3_1"]),
    "Mistral v0.1": ("mistral-v1", SOURCES["mistral"]),
    "Mistral v0.3": ("mistral-v3", SOURCES["mistral_v3"]),
    "Mistral Medium": ("tekken", SOURCES["mistral_medium_3_5"]),
    "Llama 2 on legacy Mistral": ("legacy", LLAMA2),
    "Phi-3.5 on legacy Mistral": ("legacy", SOURCES["phi3_5"]),
    "plain roles": ("smollm2", NAMED_TURNS),
    "plain roles with <think>": ("llama3", NAMED_TURNS.replace("Assistant:", "Assistant: <think>")),
    "plain letters": (
        "mistral-v1",
        NAMED_TURNS.replace("m.role | capitalize", "m.role[0] | upper").replace("Assistant:", "A:"),
    ),
}
"""Each policy's vocabulary and template."""


def decode(name, prompt, response):
    """Return what a trainer decodes from the ids of a rollout, its prompt and its response."""
    if name not in REAL:
        return prompt + response, prompt, response
    tokenizer = make_tokenizer(name)
    seen = tokenizer.encode(prompt)
    whole = tokenizer.encode(prompt + response)
    written = whole[len(seen) :] if whole[: len(seen)] == seen else tokenizer.encode(response)
    return tuple(tokenizer.decode(ids) for ids in (seen + written, seen, written))


@on_day()
def has_definitions_as_text(scored, tokenizer, chat, prompt):
    """Return whether only the tools differ, which are a system message as the policy saw them."""
    text = render(tokenizer, ChatWithTools([system("Placeholder"), *chat.messages[1:]]))
    before, _, after = text.partition("Placeholder")
    found = scored.removeprefix(before).removesuffix(after)
    has_all = all(word in found for word in ("Be brief.", "Where to look.", "forecast"))
    return has_all and found in prompt


def list_ways(name, kind, policy):
    """Yield each trainer's name, a function that returns what it sends, and the true chats."""
    prompt, response, originals = generate(name, kind)
    chat = KINDS[kind]
    tokenizer = make_tokenizer(name)
    default = re.search(r"system\n(You are a helpful (AI )?assistant\.?)(<|\n\n#)", prompt)
    if default and not policy:  # Users write this too, and only the template knows who did.
        explicit = [[system(default[1]), *each.messages] for each in originals]
        originals = originals + [ChatWithTools(messages, chat.tools) for messages in explicit]
    pad = tokenizer.pad_token or tokenizer.eos_token
    left, right = (pad * 3, pad * 5) if kind == "padded" else ("", "")
    text = left + prompt + response + right
    query, seen, written = decode(name, left + prompt, response + right)
    yield "OpenRLHF", lambda: split_query(query, prompt), originals
    yield "slime", lambda: (prompt, written), originals
    yield "LLaMA-Factory", lambda: text, originals
    if kind == "multi-turn":
        cut = query[query.index("Hello!") :]
        yield "OpenRLHF, truncated", lambda: split_query(cut, prompt), originals
    if policy:
        converter = load_converter(policy)
        before = chat.messages[:-1]
        seen = seen.removeprefix(left)
        yield "a hook", lambda: converter.read((prompt, written)).chat, originals
        yield "verl", lambda: read_rollout(converter, seen, written, 0, before).chat, originals
    if kind not in TOOL_KINDS:
        ids = tokenizer.encode(response + right)
        stripped = tokenizer.decode(ids, skip_special_tokens=True)
        # What is left of `<think>` tags and whitespace is the trainer's message, as it is in TRL.
        as_sent = [ChatWithTools([*chat.messages[:-1], answer(stripped)])]
        is_message = "think>" in stripped or stripped.strip().endswith(".36.")
        is_message = is_message or stripped.startswith("thought\n")  # Nothing marks its end.
        is_message = is_message or stripped.strip() == chat.messages[-1]["content"]
        chats = originals + as_sent * is_message
        yield "TRL", lambda: (chat.messages[:-1], stripped), chats


def make_reference(model):
    """Return a function that gives Transformers' text and ids for a chat, computed once."""
    tokenizer = make_tokenizer(model)
    known = {}

    def reference(chat):
        if (key := repr(chat)) not in known:
            with on_day():  # The policy wrote its text today.
                text = render(tokenizer, chat)
            known[key] = text, tokenizer.encode(text) if text else None
        return known[key]

    return reference


def find_outcome(encoder, name, model, kind, send, expected):
    tokenizer = make_tokenizer(model)
    texts = [text for text, _ in expected]
    if texts[0] is None:
        return "not expressible"
    try:
        sent = send()
        [encoding] = encoder.encode_all([sent])
    except InvalidInput as error:
        encoding = error
    if not isinstance(encoding, Encoding):
        # A policy can write this text too, so it must not end a run.
        has_cause = "nothing marks where its answer starts" in encoding.message
        is_unmarked = has_cause and "gemma" in name and kind == "reasoning"
        is_blamed = encoding.sample_fault and not is_unmarked
        return f"WRONG: blamed for {encoding}" if is_blamed else "rejected"
    matches = [encoding.input_ids.tolist() == ids for _, ids in expected]
    if any(matches):
        return "exact" if matches[0] else "same text"
    scored = tokenizer.decode(encoding.input_ids)
    if name == model and isinstance(sent, str) and scored.rstrip() == sent:
        return "same text"  # The reward model's own template writes exactly this for some chat.
    prompt = generate(name, kind).prompt
    if kind == "nested schema" and has_definitions_as_text(scored, tokenizer, KINDS[kind], prompt):
        return "definitions as text"
    return f"WRONG: {scored!r} instead of {texts[0]!r}"


def make_encoder(name, policy):
    tokenizer = make_tokenizer(name)
    return ChatEncoder(tokenizer, len(tokenizer), 8192, "template", policy=policy)


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    """Return a function that gives the outcome of each case of one policy's template."""
    without_policy = cache(lambda name: make_encoder(name, None))

    @cache
    def run(name):
        folder = str(tmp_path_factory.mktemp("policy"))
        make_tokenizer(name).save_pretrained(folder)
        found = {}
        ways = cache(lambda kind, policy: list(list_ways(name, kind, policy)))
        for model in dict.fromkeys((name, *OTHER_TEMPLATES)):
            try:
                encoders = {None: without_policy(model), folder: make_encoder(model, folder)}
            except ModelRefused:  # A vision model's template, which drops plain text.
                continue
            if name.startswith("plain") and model != name:
                del encoders[None]  # Nothing shows that such a prompt is more than a question.
            reference = make_reference(model)
            for policy, encoder in encoders.items():
                for kind in filter(lambda kind: generate(name, kind), KINDS):
                    for way, send, originals in ways(kind, policy):
                        expected = [reference(chat) for chat in originals]
                        outcome = find_outcome(encoder, name, model, kind, send, expected)
                        found[bool(policy), model, kind, way] = outcome
        return found

    return run


@pytest.mark.parametrize(
    "name",
    [n if n in QUICK_TEMPLATES else pytest.param(n, marks=pytest.mark.slow) for n in SOURCES],
)
def test_no_rollout_is_silently_wrong(outcomes, name):
    assert outcomes(name)
    assert {case: found for case, found in outcomes(name).items() if "WRONG" in found} == {}


@pytest.fixture(scope="module")
def mistral_common(tmp_path_factory):
    return real.install_mistral_common(tmp_path_factory.mktemp("mistral"))


@pytest.fixture(scope="module")
def real_policies(hub_model, shared_data, mistral_common):
    loaders = {
        "smollm2": lambda: real.load_smollm2(hub_model),
        "llama3": lambda: real.load_llama3(shared_data),
        "legacy": lambda: real.load_mistral(mistral_common, "mistral-v1", is_legacy=True),
    }
    for name, (vocabulary, source) in REAL.items():
        load = loaders.get(vocabulary, partial(real.load_mistral, mistral_common, vocabulary))
        tokenizer = load()
        if vocabulary == "smollm2" and name != "SmolLM2":
            tokenizer.eos_token = tokenizer.pad_token = "<|endoftext|>"
        register(name, tokenizer, source, strips=name.startswith("Phi"))
    return REAL


@pytest.mark.parametrize("name", REAL)
def test_no_rollout_is_wrong_or_rejected_on_a_real_vocabulary(outcomes, real_policies, name):
    assert outcomes(name)
    assert {
        case: found
        for case, found in outcomes(name).items()
        if "WRONG" in found or (case[0] and found == "rejected")
    } == {}


def count_outcomes(outcomes, names, with_policy):
    counts = Counter(
        outcome
        for name in names
        for (has_policy, _, kind, _), outcome in outcomes(name).items()
        if has_policy == with_policy and (with_policy or kind not in TOOL_KINDS)
    )
    print(f"\n{len(names)} templates, policy {with_policy}: {dict(counts)}")
    del counts["not expressible"]
    return counts


@pytest.mark.slow
@pytest.mark.parametrize(("with_policy", "least"), [(True, 0.98), (False, 0.85)])
def test_enough_rollouts_are_scored(outcomes, with_policy, least):
    counts = count_outcomes(outcomes, SOURCES, with_policy)
    assert counts["rejected"] <= (1 - least) * counts.total()


@pytest.mark.parametrize("with_policy", [True, False])
def test_enough_rollouts_are_scored_on_real_vocabularies(outcomes, real_policies, with_policy):
    counts = count_outcomes(outcomes, real_policies, with_policy)
    assert counts["exact"] >= 0.7 * counts.total()


LOAD_WITH_MISTRAL_COMMON = """
import sys
from transformers import AutoTokenizer
from cluster import EngineConfig
from cluster.data.converter import Converter
from cluster.encoding.policy import build_policy_parser, load_converter
from cluster.encoding.tokenizer import load_tokenizer

folder, prompt = sys.argv[1:]
trainers = AutoTokenizer.from_pretrained(folder)
assert type(trainers).__name__ == "MistralCommonBackend"
for converter in (load_converter(folder), Converter(build_policy_parser(trainers))):
    reading = converter.read((prompt, " 12</s>"))
    assert [m["content"] for m in reading.chat] == ["Add.", "12"] and reading.template == "policy"
assert "[INST]" in load_tokenizer(EngineConfig(model=folder)).chat_template
"""


@pytest.mark.slow
def test_a_tokenizer_keeps_its_template_if_mistral_common_is_installed(mistral_common, tmp_path):
    tokenizer = make_tokenizer("mistral")
    tokenizer.save_pretrained(tmp_path)
    shutil.copy(mistral_common / "tekken" / "tekken.json", tmp_path)
    (tmp_path / "config.json").write_text('{"model_type": "mistral"}')
    prompt = tokenizer.apply_chat_template([user("Add.")], tokenize=False)
    real.run_with_packages(mistral_common, LOAD_WITH_MISTRAL_COMMON, tmp_path, prompt)
