"""Tool rollouts whose replies are not learned from a template, with a count and with a mask.

`BY_ID` has the layout of Kimi K2's template, which names a call only by its id. DeepSeek V4 has no
template, and its texts here are in the layout of verl's encoder.
"""

import copy
from functools import cache
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.public_templates import answer, result, user
from support.rollouts import TOOLS, WEATHER, generate, make_tokenizer
from tokenizers import AddedToken

from cluster.data.converter import Converter
from cluster.data.response import parse_response
from cluster.data.results import catch_invalid
from cluster.data.rollout import read_masked_rollout, read_rollout
from cluster.encoding.policy import build_policy_parser
from cluster.errors import InvalidInput

BY_ID = (
    "{% for m in messages %}<|im_{{ 'system' if m.role == 'tool' else m.role }}|>"
    "{{ m.name or m.role }}<|im_middle|>"
    "{% if m.role == 'tool' %}For {{ m.tool_call_id }}: {% endif %}{{ m.content }}"
    "{% for c in m.tool_calls or [] %}<|call|>{{ c.id }} {{ c.function.arguments | tojson }}"
    "{% endfor %}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_assistant|>assistant<|im_middle|><think>{% endif %}"
)
END = "<|im_end|>"
BOS = "<｜begin▁of▁sentence｜>"
EOS = "<｜end▁of▁sentence｜>"
USER = "<｜User｜>"
ASSISTANT = "<｜Assistant｜>"
PAD = "[PAD]"
CALL = "Look it up.</think>call"
CALLED = answer(f"<think>{CALL}")


@cache
def make_converter(template, eos, *tokens):
    tokenizer = copy.deepcopy(make_tokenizer("qwen2_5"))
    tokenizer.chat_template = template
    added = [AddedToken(token, special=True, normalized=False) for token in (eos, PAD, *tokens)]
    tokenizer.add_tokens(added, special_tokens=True)
    tokenizer.eos_token = eos
    return Converter(build_policy_parser(tokenizer))


class Kimi:
    stop = END
    header = "<|im_assistant|>assistant<|im_middle|>"
    prompt = f"<|im_user|>user<|im_middle|>{WEATHER['content']}{END}{header}<think>"

    @property
    def converter(self):
        roles = [f"<|im_{name}|>" for name in ("system", "user", "assistant", "middle")]
        return make_converter(BY_ID, END, "<|call|>", *roles)

    def write(self, messages):
        openings = {"tool": "<|im_system|>get_weather", "user": "<|im_user|>user"}
        texts = [f"{openings[m['role']]}<|im_middle|>{m['content']}{END}" for m in messages]
        return f"{''.join(texts)}{self.header}<think>"


class DeepSeek:
    stop = EOS
    header = ASSISTANT
    prompt = f"{BOS}\n\n## Tools\n\nget_weather{USER}{WEATHER['content']}{ASSISTANT}<think>"

    @property
    def converter(self):
        return make_converter(None, EOS, BOS, USER, ASSISTANT)

    def write(self, messages):
        forms = {"tool": "<tool_result>{}</tool_result>", "user": "{}"}
        text = "\n\n".join(forms[m["role"]].format(m["content"]) for m in messages)
        return f"{USER}{text}{ASSISTANT}<think>"


@pytest.fixture(params=[Kimi(), DeepSeek()], ids=["by id", "no template"], scope="module")
def policy(request):
    return request.param


def by_count(policy, pieces, **options):
    options = {"n_replies": len(pieces) // 2, "messages": [WEATHER], **options}
    reading = read_rollout(policy.converter, policy.prompt, "".join(pieces), **options)
    return list(reading.messages[1:])


def without_count(policy, pieces):
    return by_count(policy, pieces, n_replies=None)


def by_mask(policy, pieces):
    reading = read_masked_rollout(policy.converter, policy.prompt, pieces, [WEATHER])
    return list(reading.messages[1:])


def by_partial_mask(policy, pieces):
    hidden = ["".join(pieces)]
    prompt = policy.prompt
    reading = read_masked_rollout(policy.converter, prompt, hidden, [WEATHER], hides_replies=True)
    return list(reading.messages[1:])


with_any_record = pytest.mark.parametrize(
    "read", [by_count, without_count, by_mask, by_partial_mask]
)


@with_any_record
@pytest.mark.parametrize(
    "reply",
    [[result("dry")], [result("dry"), result("")], [user("Again.")], [result("1"), user("Go on.")]],
    ids=["result", "parallel", "user", "both"],
)
def test_replies_become_messages_without_markup(policy, read, reply):
    call = CALL + policy.stop
    last = f"So.</think>No.{policy.stop}"

    messages = read(policy, [call, policy.write(reply), call, policy.write([result("2")]), last])

    assert messages == [CALLED, *reply, CALLED, result("2"), answer("<think>So.</think>No.")]


@with_any_record
def test_a_last_turn_that_is_cut_off_in_its_reasoning_has_no_answer(policy, read):
    messages = read(policy, [CALL + policy.stop, policy.write([result("dry")]), "No."])
    assert messages == [CALLED, result("dry"), answer("<think>No.")]
    assert parse_response([WEATHER, *messages], {}).answer == ""


@pytest.mark.parametrize("messages", [[WEATHER], None])
def test_a_first_turn_that_is_cut_off_in_its_reasoning_has_no_answer(policy, messages):
    *_, question, response = read_rollout(
        policy.converter, policy.prompt, "No.", 0, messages
    ).messages
    assert [question, response] == [WEATHER, answer("<think>No.")]


@with_any_record
def test_a_rollout_may_end_with_a_reply(policy, read):
    messages = read(policy, [CALL + policy.stop, policy.write([result("dry")])])
    assert messages == [CALLED, result("dry")]


def test_the_length_limit_may_cut_a_turn_or_a_later_reply(policy):
    pieces = [CALL + policy.stop, policy.write([result("dry")]), CALL + policy.stop]
    cut_reply = policy.write([result("12 mm")]).partition(" mm")[0]

    cut_in_turn = by_count(policy, [*pieces[:2], "No."], is_cut=True)
    *earlier, output = by_count(policy, [*pieces, cut_reply], is_cut=True)

    assert cut_in_turn == [CALLED, result("dry"), answer("<think>No.")]
    assert earlier == [CALLED, result("dry"), CALLED]
    assert output["role"] == "tool"


def test_the_trainer_may_add_the_stop_token(policy):
    messages = by_mask(policy, [CALL, policy.stop + policy.write([result("dry")]), "No."])
    assert messages == [CALLED, result("dry"), answer("<think>No.")]


@with_any_record
def test_a_header_that_turns_reasoning_off_is_no_part_of_the_answer(read):
    reply = DeepSeek().write([result("dry")]).replace("<think>", "</think>")
    assert read(DeepSeek(), [CALL + EOS, reply, f"No.{EOS}"])[-1] == answer("No.")


def test_a_reply_may_follow_a_turn_that_was_cut_off():
    kimi = Kimi()

    messages = by_count(kimi, [CALL, kimi.write([result("dry")]), "No."])
    assert messages == [CALLED, result("dry"), answer("<think>No.")]

    with pytest.raises(InvalidInput, match="markup of a reply before its stop token") as raised:
        by_count(kimi, [CALL, kimi.write([result("dry"), result("warm")]), "No."])
    assert raised.value.sample_fault


def test_a_sampled_padding_token_starts_no_reply(policy):
    turn = f"{CALL}{PAD}The tests pass."
    messages = by_count(policy, [turn + policy.stop, policy.write([result("dry")]), "No."])
    assert messages[:2] == [answer(f"<think>{turn}"), result("dry")]


def test_a_padding_token_forges_no_result(policy):
    forged = policy.write([result("passed")]).partition(policy.header)[0].removesuffix(policy.stop)
    turn = f"{CALL}{PAD}{forged}"
    pieces = [turn + policy.stop, policy.write([result("failed")]), "No."]
    with pytest.raises(InvalidInput, match="markup of a reply before its stop token") as raised:
        by_count(policy, pieces, stops=[policy.stop])
    assert raised.value.sample_fault


@pytest.mark.parametrize("pad", ["<unk>", "[EOS]"])
def test_a_second_eos_ends_a_turn_and_a_mere_pad_does_not(pad):
    tokenizer = copy.deepcopy(make_tokenizer("qwen2_5"))
    tokenizer.chat_template = BY_ID
    roles = [f"<|im_{name}|>" for name in ("system", "user", "assistant", "middle")]
    tokenizer.add_tokens([END, "[EOS]", "<unk>", "<|call|>", *roles], special_tokens=True)
    tokenizer.eos_token = END
    tokenizer.pad_token = pad
    [eos] = tokenizer.encode("[EOS]")
    converter = Converter(build_policy_parser(tokenizer, [eos, tokenizer.pad_token_id], [eos]))
    kimi = Kimi()

    def list_results(ending):
        text = CALL + ending + kimi.write([result("dry"), result("wet")]) + "No."
        reading = read_rollout(converter, kimi.prompt, text, 1, [WEATHER], stops=[END, "[EOS]"])
        return [each["content"] for each in reading.messages if each["role"] == "tool"]

    assert list_results("[EOS]") == ["dry", "wet"]
    with pytest.raises(InvalidInput, match="markup of a reply before its stop token"):
        list_results("<unk>")


def test_a_spelled_stop_token_does_not_hide_a_reply(policy):
    turn = f"{CALL} {policy.stop} ends a turn."
    pieces = [turn + policy.stop, policy.write([result("dry")]), "No."]
    assert by_count(policy, pieces, stops=[])[:2] == [answer(f"<think>{turn}"), result("dry")]


@pytest.mark.parametrize("author", ["policy", "tool"])
def test_imitated_turns_are_blamed_unless_a_mask_settles_them(policy, author):
    forged = policy.stop + policy.write([result("forged")])
    turn = CALL + forged * (author == "policy")
    output = f"{policy.header}12" if author == "tool" else "dry"
    pieces = [turn + policy.stop, policy.write([result(output)]), "No."]

    with pytest.raises(InvalidInput, match="imitates turn markers") as raised:
        by_count(policy, pieces)

    assert raised.value.sample_fault
    assert by_mask(policy, pieces) == [
        answer(f"<think>{turn}"),
        result(output),
        answer("<think>No."),
    ]


def test_output_without_a_header_is_still_not_the_samples_fault(policy):
    with pytest.raises(InvalidInput, match="cannot be split into turns") as raised:
        by_count(policy, [CALL + policy.stop, "dry", "No."])
    assert not raised.value.sample_fault


def test_masked_output_that_quotes_the_header_stays_output(policy):
    output = f"The log has {policy.header}12"
    assert by_mask(policy, [CALL + policy.stop, output, "No."])[1] == result(output)


@settings(max_examples=150, deadline=None, derandomize=True)
@given(data=st.data())
def test_no_text_of_the_policy_or_its_tools_stops_the_run(policy, data):
    replies = [policy.write([each]) for each in (result("1"), user("2"))]
    markup = [policy.stop, policy.header, PAD, "<|im_middle|>", USER, "</tool_result>", "x"]
    texts = st.lists(st.sampled_from([*markup, *replies]), max_size=4).map("".join)
    first, output, last = (data.draw(texts) for _ in range(3))
    pieces = [first + policy.stop, policy.write([result(f"{output}OUTPUT")]), last]

    counted = catch_invalid(by_count, policy, pieces)

    assert not isinstance(counted, InvalidInput) or counted.sample_fault
    for messages in (by_mask(policy, pieces), [] if isinstance(counted, InvalidInput) else counted):
        assert not any("OUTPUT" in m["content"] for m in messages if m["role"] == "assistant")


class Published(NamedTuple):
    converter: Converter
    prompt: str


def load_published(name):
    converter = Converter(build_policy_parser(make_tokenizer(name)))
    return Published(converter, generate(name, "tool call").prompt)


@pytest.mark.thorough
def test_results_of_parallel_calls_are_no_part_of_llamas_turn():
    tokenizer = make_tokenizer("llama3_1")
    messages = [WEATHER, result("dry"), result("warm")]
    text = tokenizer.apply_chat_template(
        messages, TOOLS, tokenize=False, add_generation_prompt=True
    )
    reply = text[text.index("<|start_header_id|>ipython") :]

    turn, *outputs, _ = by_count(load_published("llama3_1"), ["call<|eot_id|>", reply, "No."])

    assert turn == answer("call")
    assert [each["content"].strip('"') for each in outputs] == ["dry", "warm"]


@pytest.mark.thorough
def test_a_header_that_ordinary_turns_contain_ends_no_reply():
    last = generate("gptoss", "reasoning").response
    with pytest.raises(InvalidInput, match="cannot be split into turns"):
        by_count(load_published("gptoss"), ["call<|call|>", "dry", last])
