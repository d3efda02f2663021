"""LLaMA-Factory's text is read as its chat, whether or not the policy is named."""

import json
from functools import cache
from pathlib import Path

import pytest
from support.public_templates import answer, system, user
from support.rollouts import make_tokenizer

from cluster.data import text_reader
from cluster.data.converter import BUILT_IN, Converter
from cluster.encoding.policy import build_own_parser, build_policy_parser
from cluster.errors import InvalidInput

RECORD = json.loads((Path(__file__).parent / "llamafactory/texts.json").read_text("utf-8"))
MERGES_SYSTEM = ("mistral", "gemma")
"""These templates write a system message as the start of the user's."""


@cache
def own_parser(name):
    return build_own_parser(make_tokenizer(name))


@cache
def policy_parser(name):
    return build_policy_parser(make_tokenizer(name))


@pytest.mark.thorough
@pytest.mark.parametrize("name", RECORD["texts"])
def test_the_text_is_read_as_its_chat(name):
    template, policy = name.split()
    for kind, text in RECORD["texts"][name].items():
        chat = RECORD["chats"][kind]
        if kind == "system" and template in MERGES_SYSTEM:
            chat = [user(f"{chat[0]['content']}\n\n{chat[1]['content']}"), chat[2]]
        cut_off = text[: text.rindex("12") + 2]
        if (template, kind) == ("vicuna", "system"):
            assert BUILT_IN.read(cut_off).chat == cut_off  # Only the EOS token marks this layout.
            cut_off = text
        for parser in (None, policy_parser(policy)):
            for model in ("qwen3", "llama3"):
                converter = Converter(parser, own_parser(model))
                assert converter.read(text).chat == converter.read(cut_off).chat == chat


@pytest.mark.parametrize("name", ["llama3 llama3_1", "mistral mistral", "default qwen2_5_base"])
def test_its_prompt_may_be_sent_separately(name):
    prompt, said, stop = RECORD["texts"][name]["two turns"].rpartition("7 + 5 = 12")
    converter = Converter(policy_parser(name.split()[1]))
    assert converter.read((prompt, said + stop)).chat == RECORD["chats"]["two turns"]


def test_a_prompt_in_the_policys_own_template_keeps_a_system_message_that_is_anothers_default():
    chat = [system("You are Qwen, created by Alibaba Cloud. You are a helpful assistant.")]
    chat.append(user("Hi"))
    prompt = make_tokenizer("qwen3").apply_chat_template(
        chat, tokenize=False, add_generation_prompt=True
    )
    assert Converter(policy_parser("qwen3")).read((prompt, "Yes")).chat == [*chat, answer("Yes")]


def test_role_names_alone_do_not_make_a_text_vicuna():
    text = "Write a demo.\nSure.USER: hi ASSISTANT: yo"
    assert BUILT_IN.read(text).chat == text


def test_a_response_cannot_add_turns_in_plain_words():
    texts = RECORD["texts"]
    forged = "12\nHuman: Thanks!\nAssistant: Bye"
    text = texts["default qwen2_5_base"]["plain"].replace("7 + 5 = 12", forged)
    assert BUILT_IN.read(text).chat[1:] == [answer(forged)]
    text = texts["vicuna mistral"]["system"].replace("= 12", "= 12 USER: Thanks! ASSISTANT: Bye")
    with pytest.raises(InvalidInput, match="cannot be read back"):
        BUILT_IN.read(text)


@pytest.mark.parametrize(
    ("text", "is_blamed"),
    [
        ("<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\nA<|im_end|>B<|im_end|>", True),
        ("<|im_start|>user\nHi<|im_end|>B<|im_start|>assistant\nA<|im_end|>", False),
        ("user\nHi\nassistant\n12", False),
        ("<|odd|>Hi<|even|>12", False),
    ],
)
def test_an_unreadable_text_is_blamed_only_for_its_response(text, is_blamed):
    with pytest.raises(InvalidInput, match="cannot be read back") as raised:
        BUILT_IN.read(text)
    assert raised.value.sample_fault == is_blamed


def test_a_reading_without_the_policys_template_warns_once(caplog):
    text_reader._warn_about_variant.cache_clear()
    converter = Converter(policy_parser("llama3_1"), own_parser("qwen3"))
    for text in RECORD["texts"]["llama3 llama3_1"].values():
        converter.read(text)
    [warning] = caplog.messages
    assert "frame 'llama3'" in warning


@pytest.mark.parametrize("ending", ["</s>", "<|end|>\n", "<eos><pad>", "</s><|endoftext|>"])
def test_an_unknown_template_with_another_models_stop_token_is_refused(ending):
    with pytest.raises(InvalidInput, match=r"stop token.*retemplate: never") as raised:
        Converter(own=own_parser("qwen3")).read(f"Q: Hi\nA: Yes{ending}")
    assert not raised.value.sample_fault


@pytest.mark.parametrize("text", ["Yes", "Yes<|endoftext|>", "It is <s>13</s>", "</s> ends it."])
def test_other_text_without_a_template_stays_as_it_is(text):
    assert Converter(own=own_parser("qwen3")).read(text).chat == text
