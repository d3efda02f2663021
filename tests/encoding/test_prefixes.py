"""Prefixes that are cut from a whole chat have the ids of prefixes that are encoded separately."""

import copy
import random
from unittest.mock import patch

import pytest
from support.public_templates import answer, call, result, system, tools, user
from support.rollouts import SOURCES, make_tokenizer

from cluster import ChatWithTools, Encoding
from cluster.checkpoint.heads.heads import Head
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ModelRefused

TEXTS = ["Yes.", "Yes.", " a  b ", "\n\n12", "", "你好\n", "<think>\nHm.\n</think>\n\nNo."]
TURN = "<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n"


def loop(body=TURN, over="messages"):
    return f"{{% for m in {over} %}}{body}{{% endfor %}}"


KEEPING = {
    "plain": loop(),
    "EOS at the end": loop() + "{{ '<|endoftext|>' }}",
    "text at the end": loop() + "Score:",
    "separators": loop("{% if not loop.first %}---{% endif %}" + TURN),
    "no header token": loop("{{ m.role }}: {{ m.content }}<|im_end|>"),
}
REWRITING = {
    "counts first": "{{ messages | length }}" + loop(),
    "counts last": loop() + "{{ messages | length }}",
    "numbers turns": loop("{{ loop.index }}" + TURN),
    "counts down": loop("{{ loop.revindex }}" + TURN),
    "reverses": loop(over="messages | reverse"),
    "keeps five": loop(over="messages[-5:]"),
    "marks the last three": loop("{% if loop.revindex <= 3 %}*{% endif %}" + TURN),
    "looks ahead": loop(TURN + "{% if not loop.last and not loop.nextitem.content %}?{% endif %}"),
    "reacts to the last": "{% if '12' in messages[-1].content %}Math.{% endif %}" + loop(),
    "reacts to any": loop("{% if '12' in m.content %}Math.{% endif %}") + loop(),
}


def make_episode(rng, n_turns, with_tools, texts=TEXTS):
    messages = [system("Be terse.")] * rng.randrange(2) + [user("Weather in Rome?")]
    reasoning = rng.choice([0, 0.5, 1]) * with_tools
    for turn in range(n_turns):
        fields = {"reasoning_content": f"Step {turn}."} if rng.random() < reasoning else {}
        if with_tools and rng.random() < 0.7:
            reply = result(rng.choice(texts), tool_call_id="abcdef123", name="get_weather")
            messages += [call({"city": f"Rome {turn}"}) | fields, reply]
        else:
            messages += [answer(rng.choice(texts), **fields), user(rng.choice(texts))]
    return messages[: len(messages) - rng.randrange(2)]


def describe(encoded):
    if isinstance(encoded, Encoding):
        return encoded.input_ids.tolist(), encoded.prompt_len, encoded.n_bos, encoded.truncated
    return encoded.message


def compare(encoder, messages, offered=()):
    """Check the prefixes of an episode, and return their encodings by length."""

    def chat(end=None):
        return ChatWithTools(messages[:end], offered) if offered else messages[:end]

    ends = [i + 1 for i, m in enumerate(messages[:-1]) if m["role"] == "assistant"]
    [whole] = encoder.encode_all([chat()])
    if not isinstance(whole, Encoding):
        return {}
    found = encoder.encode_prefixes(chat(), whole, ends)
    assert [*map(describe, found)] == [describe(encoder.encode_all([chat(n)])[0]) for n in ends]
    return dict(zip(ends, found, strict=True))


def make_encoder(tokenizer, max_tokens=2**15, **options):
    return ChatEncoder(tokenizer, len(tokenizer), max_tokens, "template", **options)


def with_template(source):
    tokenizer = copy.deepcopy(make_tokenizer("qwen2_5"))
    tokenizer.chat_template = source
    return tokenizer


@pytest.mark.slow
@pytest.mark.parametrize("name", SOURCES)
def test_public_templates(name):
    tokenizer = make_tokenizer(name)
    if "Hello" not in tokenizer.apply_chat_template([user("Hello")], tokenize=False):
        with pytest.raises(ModelRefused):  # A vision template that reads only lists of parts.
            make_encoder(tokenizer)
        return
    encoder = make_encoder(tokenizer)
    rng = random.Random(name)
    checked = [compare(encoder, make_episode(rng, 4, False, TEXTS[:-1])) for _ in range(2)]
    checked += [compare(encoder, make_episode(rng, 4, False, [*TEXTS, "<|endoftext|>"]))]
    checked += [compare(encoder, make_episode(rng, 4, True), tools()) for _ in range(3)]
    assert any(checked)


@pytest.mark.thorough
@pytest.mark.parametrize("source", (KEEPING | REWRITING).values(), ids=KEEPING | REWRITING)
def test_prefixes_have_the_ids_of_transformers(source):
    tokenizer = with_template(source)
    rng = random.Random(0)
    encoder = make_encoder(tokenizer, has_chosen_template=True)
    for _ in range(30):
        messages = make_episode(rng, rng.randrange(2, 7), False)
        prefixes = compare(encoder, messages)
        assert prefixes
        for end, found in prefixes.items():
            expected = tokenizer.apply_chat_template(messages[:end], return_dict=False)
            assert found.input_ids.tolist() == expected


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["qwen2_5", "llama3", "gemma"])
@pytest.mark.parametrize(
    "options",
    [
        {"max_tokens": 60, "truncate": "left"},
        {"ending": "eos"},
        {"ending": "eos", "pads_with_eos": True},
        {"pads_with_eos": True},
        {"head": Head(closing="<|endoftext|>")},
    ],
    ids=str,
)
def test_settings_apply_to_each_prefix(name, options):
    tokenizer = make_tokenizer(name)
    options = dict(options)
    rng = random.Random(0)
    pad_id = tokenizer.eos_token_id if options.pop("pads_with_eos", False) else None
    encoder = make_encoder(tokenizer, pad_id=pad_id, **options)
    checked = [compare(encoder, make_episode(rng, 5, False)) for _ in range(8)]
    assert any(checked)


@pytest.mark.parametrize(
    ("source", "with_tools"),
    [*((source, False) for source in KEEPING.values()), (SOURCES["qwen2_5"], True)],
    ids=[*KEEPING, "tools"],
)
def test_rendered_messages_grow_linearly_if_turns_are_kept(source, with_tools):
    tokenizer = with_template(source)
    encoder = make_encoder(tokenizer)
    messages = make_episode(random.Random(0), 100, with_tools)
    [whole] = encoder.encode_all([messages])
    ends = [i + 1 for i, m in enumerate(messages[:-1]) if m["role"] == "assistant"]
    render = tokenizer.apply_chat_template
    with patch.object(tokenizer, "apply_chat_template", wraps=render) as spy:
        encoder.encode_prefixes(messages, whole, ends)
    assert sum(len(each.args[0]) for each in spy.call_args_list) < 8 * len(messages)
