"""No message, tool call or argument vanishes in any template that TRL ships."""

import pytest
from support.public_templates import answer, call, on_day, result, system, user, with_template
from support.rollouts import SOURCES, make_tokenizer

from cluster import Encoding
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import InvalidInput, ModelRefused

ASKED = user("How warm is Rome?")
CALLED = call({"city": "Rome"})
SAID = answer("Warm.")
SOURCE = {"tool_call_id": "abcdef123", "name": "get_weather"}
CHATS = {
    "a late system message": [ASKED, SAID, system("zebra"), ASKED, SAID],
    "text with a call": [ASKED, CALLED | {"content": "zebra"}],
    "arguments as JSON text": [ASKED, call('{"city": "zebra"}')],
    "arguments that are not JSON": [ASKED, call('{"city": "zebra')],
    "a reply without a call": [ASKED, SAID, user("zebra", role="environment"), SAID],
} | {
    role: [ASKED, CALLED, user("zebra", role=role, **SOURCE), SAID]
    for role in ("tool", "environment", "ipython", "function")
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SOURCES)
def test_every_part_is_rendered_or_the_chat_is_rejected(name):
    tokenizer = make_tokenizer(name)
    try:
        encoder = ChatEncoder(tokenizer, len(tokenizer), 8192)
    except ModelRefused as error:
        assert "chat template" in error.message  # noqa: PT017
        return
    encodings = dict(zip(CHATS, encoder.encode_all(list(CHATS.values())), strict=True))
    scored = {case: one for case, one in encodings.items() if isinstance(one, Encoding)}
    assert [c for c, one in scored.items() if "zebra" not in tokenizer.decode(one.input_ids)] == []
    if "tool" in scored:
        assert {"environment", "ipython", "function"} <= scored.keys()
        assert isinstance(encoder.encode([ASKED, call("")]), Encoding)


def with_function(**function):
    return answer("", tool_calls=[{"id": "abcdef123", "type": "function", "function": function}])


ODD_CALLS = {
    "broken JSON": call('{"city": "Ro'),
    "a list": call([1, 2]),
    "a list as text": call("[1, 2]"),
    "no name": with_function(arguments={"city": "Rome"}),
    "a null name": with_function(name=None, arguments="{}"),
    "two calls": answer("", tool_calls=CALLED["tool_calls"] * 2),
    "text and reasoning": CALLED | {"content": "Wait.", "reasoning_content": "Hm."},
}
QUICK_TEMPLATES = ("qwen3_5_think", "llama3_1", "llama3")


@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=[] if n in QUICK_TEMPLATES else [pytest.mark.slow]) for n in SOURCES],
)
def test_a_call_is_the_samples_fault_only_if_ordinary_calls_pass(name):
    def encode(*turns):
        steps = [each for turn in turns for each in (turn, result("dry", **SOURCE))]
        return encoder.encode_all([[ASKED, *steps, SAID]])[0]

    tokenizer = make_tokenizer(name)
    try:
        encoder = ChatEncoder(tokenizer, len(tokenizer), 8192)
    except ModelRefused:
        return
    ordinary = encode(CALLED, CALLED)
    for case, turn in ODD_CALLS.items():
        found = encode(turn, CALLED)
        if not isinstance(found, Encoding):
            assert found.sample_fault == isinstance(ordinary, Encoding), (case, found)
    if isinstance(ordinary, Encoding):
        assert isinstance(encode(call('{"city": "Rome"}'), CALLED), Encoding)


@pytest.mark.parametrize("first", ["", {}, "{}"])
def test_mixed_forms_of_arguments_get_the_ids_of_objects(first):
    tokenizer = make_tokenizer("qwen3_5_think")
    reply = result("dry", **SOURCE)
    objects = [ASKED, call({}), reply, CALLED, reply, SAID]
    mixed = [ASKED, call(first), reply, call('{"city": "Rome"}'), reply, SAID]
    ids = ChatEncoder(tokenizer, len(tokenizer), 8192, "template").encode(mixed).input_ids
    assert ids.tolist() == tokenizer.apply_chat_template(objects, return_dict=False)


def test_ids_that_a_template_rejects_are_not_the_samples_fault():
    tokenizer = make_tokenizer("mistral_nemo")
    [ordinary] = CALLED["tool_calls"]
    chat = [ASKED, answer("", tool_calls=[ordinary | {"id": "call_0"}])]
    with pytest.raises(InvalidInput, match="rejected") as raised:
        ChatEncoder(tokenizer, len(tokenizer), 8192).encode(chat)
    assert not raised.value.sample_fault


def test_a_call_without_the_type_that_a_template_needs_is_not_the_samples_fault():
    tokenizer = make_tokenizer("deepseekv3")
    [ordinary] = CALLED["tool_calls"]
    untyped = {name: value for name, value in ordinary.items() if name != "type"}
    with pytest.raises(InvalidInput) as raised:
        ChatEncoder(tokenizer, len(tokenizer), 8192).encode(
            [ASKED, answer("", tool_calls=[untyped])]
        )
    assert not raised.value.sample_fault


@pytest.mark.parametrize("template", ["llama3_1", "qwen3_5_think"])
@pytest.mark.parametrize("earlier", [[], CALLED["tool_calls"]], ids=["alone", "second"])
def test_a_call_of_a_custom_tool_is_not_the_samples_fault(template, earlier):
    tokenizer = make_tokenizer(template)
    custom = {"id": "abcdef123", "type": "custom", "custom": {"name": "shell", "input": "ls"}}
    with pytest.raises(InvalidInput) as raised:
        ChatEncoder(tokenizer, len(tokenizer), 8192).encode(
            [ASKED, answer("", tool_calls=[*earlier, custom])]
        )
    assert not raised.value.sample_fault


GUARDED = (
    "{% for m in messages if m.role != 'system' %}<{{ m.role }}>{{ m.content }}"
    "{% for c in m.tool_calls or [] %}{{ c.function.name }}"
    "{% if c.function.arguments is mapping %}{{ c.function.arguments }}{% endif %}"
    "{% endfor %}{% endfor %}"
)


def test_a_dropped_part_is_converted_to_a_form_that_the_template_knows(tiny_tokenizer):
    tokenizer = with_template(tiny_tokenizer, GUARDED)
    encoder = ChatEncoder(tokenizer, len(tokenizer), 8192, "template")
    given = [system("Be brief."), ASKED, call('{"city": "Rome"}')]
    known = [user(f"Be brief.\n\n{ASKED['content']}"), CALLED]
    expected = tokenizer.apply_chat_template(known, return_dict=False)
    assert encoder.encode(given).input_ids.tolist() == expected
    with pytest.raises(InvalidInput, match="leaves out the arguments of a tool call") as raised:
        encoder.encode([ASKED, call("city=Rome")])
    assert raised.value.sample_fault


def test_a_template_that_shows_no_arguments_is_not_the_samples_fault(tiny_tokenizer):
    source = (
        "{% for m in messages %}{{ m.role }}: {{ m.content }}"
        "{% for c in m.tool_calls or [] %}{{ c.function.name }}{% endfor %}\n{% endfor %}"
    )
    encoder = ChatEncoder(with_template(tiny_tokenizer, source), len(tiny_tokenizer), 8192)
    with pytest.raises(InvalidInput, match="leaves out the arguments") as raised:
        encoder.encode([ASKED, CALLED])
    assert not raised.value.sample_fault


def test_reasoning_reaches_a_template_that_reads_another_field():
    tokenizer = make_tokenizer("gptoss")
    encoder = ChatEncoder(tokenizer, len(tokenizer), 8192, "template")
    with on_day():
        expected = tokenizer.apply_chat_template(
            [ASKED, SAID | {"thinking": "Hm."}], return_dict=False
        )
    for field in ("thinking", "reasoning_content"):
        assert encoder.encode([ASKED, SAID | {field: "Hm."}]).input_ids.tolist() == expected
