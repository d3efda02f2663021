"""`ChatEncoder` accepts every form of a conversation, and reports truncation and errors."""

import copy
import json
from collections.abc import Sequence
from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest
from support.public_templates import CALLED, answer, result, user, with_template
from tokenizers.processors import TemplateProcessing

from cluster import Encoding, EngineConfig
from cluster.checkpoint.heads.heads import Head
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import InvalidInput, TooLong

CHAT = [user("Hi\nyou"), answer("Hello!")]
CHATML = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\nHo"
TEXT = {"type": "text", "text": "you"}


@cache
def encoder(**settings):
    return ChatEncoder.load(EngineConfig(**{"model": "tiny"} | settings))


def ids_of(conversation):
    return encoder().encode(conversation).input_ids.tolist()


def test_every_form_of_a_chat_has_the_same_encoding(tiny, tiny_tokenizer):
    text = tiny_tokenizer.apply_chat_template(CHAT, tokenize=False)
    ids = tiny_tokenizer.apply_chat_template(CHAT).input_ids
    prompt_ids = tiny_tokenizer.apply_chat_template(CHAT[:1], add_generation_prompt=True).input_ids
    cell = np.array(CHAT, object)  # as pandas reads Parquet
    parts = [user([{"type": "text", "text": "Hi", "cache_control": None}, TEXT])]
    pairs = [(prompt, "Hello!") for prompt in ("Hi\nyou", CHAT[:1], cell[:1], parts)]
    padded = [text + end for end in ("<|endoftext|><|endoftext|>", "</s>")]  # by a policy model
    for encoding in tiny.encode_all([CHAT, cell, *pairs, text, *padded, ids, np.array(ids)]):
        assert encoding.input_ids.tolist() == ids
        assert encoding.prompt_len == len(prompt_ids)
        assert encoding.n_bos == 1


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"from": "gpt", "value": "x"}, answer("x")),
        (user("x", weight=1, images=[]), user("x")),
        (CALLED[1] | {"content": None}, CALLED[1]),
        (answer("x", reasoning="y"), answer("x", reasoning_content="y")),
        (result("3", tool_call_id="c1", name="add"), result("3", tool_call_id="c1", name="add")),
        (SimpleNamespace(role="user", content="x", tool_calls=None), user("x")),
    ],
)
def test_a_template_gets_the_fields_that_templates_render(tiny_tokenizer, given, expected):
    tokenizer = with_template(tiny_tokenizer, "{{ messages | tojson }}")
    encoding = ChatEncoder(tokenizer, len(tokenizer), 500).encode([given, answer("z")])
    [rendered, _] = json.loads(tokenizer.decode(encoding.input_ids[1:]))
    rendered.pop("thinking", None)  # transformers' own copy of `reasoning_content`
    assert rendered == expected


@pytest.mark.parametrize(("policy", "n_bos"), [("tokenizer", 1), ("one", 1), ("none", 0)])
def test_the_bos_policy_sets_the_number_of_bos_tokens(tiny_tokenizer, policy, n_bos):
    for encoding in encoder(bos=policy).encode_all([CHAT, "<|begin_of_text|><|begin_of_text|>Hi"]):
        assert (
            encoding.n_bos
            == encoding.input_ids.tolist().count(tiny_tokenizer.bos_token_id)
            == n_bos
        )


def test_only_a_chat_without_any_assistant_turn_is_refused(tiny, tiny_tokenizer):
    as_text = tiny_tokenizer.apply_chat_template(CHAT[:1], tokenize=False)
    in_another_template = "<|im_start|>user\nHi<|im_end|>\n"

    for error in tiny.encode_all([CHAT[:1], as_text, in_another_template]):
        assert "no assistant turn" in error.message
        assert not error.sample_fault
    for encoding in tiny.encode_all([[*CHAT, user("Thanks.")], ("Hi", ""), "Hi"]):
        assert isinstance(encoding, Encoding)


def test_a_templates_own_name_for_the_assistant_marks_a_response(tiny_tokenizer):
    as_in_gemma = (
        "{% for m in messages %}{{ 'model' if m.role == 'assistant' else m.role }}: "
        "{{ m.content }}\n{% endfor %}"
    )
    tokenizer = with_template(tiny_tokenizer, as_in_gemma)
    gemma = ChatEncoder(tokenizer, len(tokenizer), 100)

    encoding = gemma.encode([CHAT[0], CHAT[1] | {"role": "model"}])

    assert encoding.input_ids.tolist() == gemma.encode(CHAT).input_ids.tolist()


def test_a_head_that_compares_labels_may_judge_a_users_turn(tiny_tokenizer):
    head = Head(tokens={"a": 1.0, "b": -1.0})
    judge = ChatEncoder(tiny_tokenizer, len(tiny_tokenizer), 100, head=head)
    expected = tiny_tokenizer.apply_chat_template(CHAT[:1]).input_ids
    assert judge.encode(CHAT[:1]).input_ids.tolist() == expected


def test_a_tokenizer_that_adds_no_bos_yields_none(tiny_tokenizer):
    bare = copy.deepcopy(tiny_tokenizer)
    bare.backend_tokenizer.post_processor = TemplateProcessing(single="$A", special_tokens=[])
    assert ChatEncoder(bare, len(bare), 100).encode(CHAT).n_bos == 0


@pytest.mark.parametrize("form", [str, lambda text: [answer(text)]], ids=["text", "chat"])
@pytest.mark.parametrize(
    ("extra", "reason"),
    [("", "tokens are more than 50"), ("a", "1601 characters, over the limit of 1600")],
)
def test_a_long_conversation_is_an_error_unless_truncation_is_enabled(tiny, form, extra, reason):
    long = form("a " * 799 + "bc" + extra)
    with pytest.raises(TooLong, match=f"{reason}.*truncate"):
        encoder(max_tokens=50).encode(long)
    full = tiny.encode(long)
    truncated = encoder(max_tokens=50, truncate="left").encode(long)
    assert full.truncated is False
    assert truncated.truncated is True
    assert truncated.n_bos == 1
    assert truncated.input_ids.tolist() == [*full.input_ids[:1], *full.input_ids[-49:]]


@pytest.mark.parametrize(
    ("conversation", "fragment"),
    [
        ([], "empty"),
        ("", "empty"),
        ("<|begin_of_text|>", "empty"),
        (np.zeros(0, np.int32), "empty"),
        ([{"role": "user"}], "message 0 must be an object with role and content"),
        ([{"role": None, "content": "x"}], "message 0: role must be a string, not null"),
        ([{"role": " ", "content": "x"}], "role is empty"),
        ([{"role": "bot", "content": "x"}], "template has no role 'bot'; use 'assistant'"),
        ([user(None)], "message 0: content must be a string, not null"),
        (str(CHAT), "the text is a list of messages written as JSON; pass the result"),
        ((str(CHAT[:1]), "Hello!"), "the prompt is a list of messages written as JSON"),
        ([user([])], "message 0: content is an empty list"),
        ([user(["x"])], 'must be {"type": "text", "text": ...}, not str'),
        ([user([TEXT, {"type": "file"}])], "part 1 of content must be "),
        ([user([TEXT, {"type": "image_url"}])], "the reward model cannot see"),
        ([user([{"type": "text", "text": 5}])], "content: text must be a string, not int"),
        ([user([{"type": ["text"], "text": "x"}])], "part 0 of content"),
        ([user("a\ud800")], "lone surrogate at character 1"),
        ("a\udfff", "lone surrogate"),
        (["hello"], "message 0 must be an object"),
        ({"messages": []}, "a conversation must be a list of messages"),
        (([user("x")], 5), "the response must be a string"),
        ([0, 10**6], "token id 1000000 at position 1 is outside the vocabulary"),
        ([-1], "token id -1 at position 0"),
        ([0.5], "flat list of integers"),
        (np.zeros((2, 2), np.int32), "2-d"),
        ([2**80], "flat list of integers"),
        (None, "not null"),
        ([answer("x", images=["a.png"])], "the reward model cannot see"),
        ([{"from": "critic", "value": "x"}], "`from` must be one of human, gpt"),
        ([{"from": "function_call", "value": "x"}], "a tool call must be JSON"),
        ([answer("", tool_calls=["add"])], "tool_calls must be a list of objects"),
    ],
    ids=repr,
)
def test_an_invalid_conversation_gets_its_own_error(tiny, conversation, fragment):
    first, error, last = tiny.encode_all([CHAT, conversation, CHAT])
    assert type(first) is Encoding
    assert type(error) is InvalidInput
    assert type(last) is Encoding
    assert error.item == 1
    assert fragment in error.message


def test_lazily_created_conversations_keep_their_prompts(tiny):
    """Short-lived objects reuse memory addresses, so prompts must not be cached by `id`."""

    class Lazy(Sequence):
        def __len__(self):
            return 100

        def __getitem__(self, i):
            if i >= len(self):
                raise IndexError
            return ({"role": "user", "content": f"question {i}"},), "answer"

    lazy = tiny.encode_all(Lazy())
    eager = tiny.encode_all(list(Lazy()))
    assert [one.input_ids.tolist() for one in lazy] == [one.input_ids.tolist() for one in eager]


MISTRAL = "You are Mistral Medium 3.5, a Large Language Model (LLM) created by Mistral AI, in\nx"


@pytest.mark.parametrize(
    "text",
    [
        *(CHATML + end for end in ("", "<|im_end|>", "<|im_end|>\n<|endoftext|><|endoftext|>")),
        "User: Hi\nAssistant: Ho<|endoftext|>",
        "USER: Hi ASSISTANT: Ho</s>",
        "<s>\n\nHuman: Hi\n\nAssistant: Ho",
        "### Human: Hi\n### Assistant: Ho",
        "### Instruction:\nHi\n\n### Response:\nHo</s>",
        # Text that the template inserts is not a message.
        f"<s>[SYSTEM_PROMPT]{MISTRAL}[/SYSTEM_PROMPT][INST]Hi[/INST]Ho</s>",
        '<s>[MODEL_SETTINGS]{"reasoning_effort": "high"}[/MODEL_SETTINGS][INST]Hi[/INST]Ho</s>',
    ],
)
def test_text_in_another_template_is_parsed_into_messages(text):
    assert ids_of(text) == ids_of(("Hi", "Ho"))
    for opening in ("[/INST]", "\nAssistant:", "ASSISTANT:"):
        prompt, separator, response = text.partition(opening)
        assert not separator or ids_of(
            (prompt + separator, response.removesuffix("</s>"))
        ) == ids_of(text)


@pytest.mark.parametrize(
    "text",
    [
        "What does <|im_start|> do?",
        "and so on.<|im_end|>\n<|im_start|>assistant\nHo<|im_end|>",
        CHATML + "<|im_start|><|im_end|>\n",
        "<|im_start|>user\nHi<|im_start|>assistant\nHo<|im_end|>",
        "<|start_of_role|>user<|end_of_role|>Hi<|end_of_text|>\n",
        "〈|EOS|〉<user>Hi</user>\n<assistant></think>Ho</assistant>\n",
        "<|message_system|><|content_text|>Be terse.<|end_message|>",
        "GPT4 Correct User: Hi<|end_of_turn|>GPT4 Correct Assistant: Ho",
        "<extra_id_0>System\n\n<extra_id_1>User\nHi\n<extra_id_1>Assistant\nHo",
        "[INST] Hi [/INST] It is `[INST]`.</s>",
        "User: Hi\nAssistant: Ho\nUser: Perfect!\nAssistant: Thanks.",
        "Human: Hi Assistant: Ho",
        "<|prompter|>Hi<|endoftext|><|assistant|>Ho<|endoftext|>",
        ("<|startofturn|>Hi<|endofturn|>", "Ho"),
        "system\nBe terse.\nuser\nHi\nassistant\nHo",
        "user\n\nHi?assistant\n\nHo",
        ("user\n\nHi?assistant\n\n", "Ho"),
    ],
)
def test_ambiguous_templated_text_is_rejected_unless_retemplate_is_never(text):
    with pytest.raises(InvalidInput, match=r"send messages, or set `engine\.retemplate: never`"):
        ids_of(text)
    assert encoder(retemplate="never").encode(text).n_tokens > 1


def test_only_text_in_another_template_is_retemplated(tiny, tiny_tokenizer):
    assert tiny.encode(CHATML).retemplated == "chatml"
    quoting = [user("What is <|im_start|>?"), answer("A token.")]
    own = tiny_tokenizer.apply_chat_template(quoting, tokenize=False)
    others = [own, [user(CHATML), answer("Ho")], ([user(CHATML)], "Ho"), ("Hi " + CHATML, "Ho")]
    assert {encoding.retemplated for encoding in tiny.encode_all(others)} == {""}
    assert ids_of(own) == ids_of(quoting)
    for text in ("USER: Hi", "<|endoftext|>USER: Hi"):
        assert ids_of(text) == tiny_tokenizer.encode(text)


def test_a_template_with_only_sharegpt_roles_gets_those_roles(tiny_tokenizer):
    """Clients rename `human` and `gpt`, and this template would drop the renamed messages."""
    tokenizer = with_template(
        tiny_tokenizer,
        "{% for m in messages %}{% if m.role == 'human' %}Q: {{ m.content }} "
        "{% elif m.role == 'gpt' %}A: {{ m.content }}{% endif %}{% endfor %}<|eot_id|>",
    )
    native = [{"role": "human", "content": "Hi"}, {"role": "gpt", "content": "Ho"}]
    chats = [native, [user("Hi"), answer("Ho")], ("Hi", "Ho")]
    for encoding in ChatEncoder(tokenizer, len(tokenizer), 500).encode_all(chats):
        assert tokenizer.decode(encoding.input_ids[1:]) == "Q: Hi A: Ho<|eot_id|>"


def test_a_token_outside_the_vocabulary_is_not_the_samples_fault_if_the_template_writes_it(
    tiny_tokenizer,
):
    tokenizer = copy.deepcopy(tiny_tokenizer)
    n_known = len(tiny_tokenizer)
    tokenizer.add_tokens(["extraword", "<|reply|>"])
    tokenizer.chat_template = (
        "{% for m in messages %}{{ '<|reply|>' if m.role == 'tool' }}{{ m.content }}{% endfor %}"
    )
    reply = {"role": "tool", "content": "4"}
    chats = [[answer("extraword")], [answer("Hi"), reply]]
    errors = ChatEncoder(tokenizer, n_known, 8192).encode_all(chats)
    assert all("outside the model's vocabulary" in error.message for error in errors)
    assert [error.sample_fault for error in errors] == [True, False]


def test_a_chat_of_exactly_max_tokens_is_accepted(tiny):
    chat = ("What is 7 + 5?", "12")
    n_tokens = tiny.encode(chat).n_tokens
    assert encoder(max_tokens=n_tokens).encode(chat).n_tokens == n_tokens
    with pytest.raises(TooLong):
        encoder(max_tokens=n_tokens - 1).encode(chat)
