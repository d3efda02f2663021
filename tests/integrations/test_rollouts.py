"""The trainer's record says who wrote what: slime's loss mask, and verl's ids and turn count.

The layouts are those of verl's tool loop and of slime's examples. `ops/test-trainers`
builds them with the trainers' own code.
"""

import asyncio
import logging
from types import SimpleNamespace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.public_templates import answer, result, user
from support.rollouts import CALL, RESULT, TOOLS, WEATHER, generate, make_tokenizer

from cluster import ChatWithTools
from cluster.data.converter import Converter
from cluster.data.results import catch_invalid
from cluster.data.rollout import (
    read_masked_rollout,
    read_rollout,
    warn_about_masked_prose,
)
from cluster.data.text.reasoning import REASONING_TAGS
from cluster.encoding.policy import build_policy_parser
from cluster.errors import ConfigError, InvalidInput
from cluster.integrations import slime, verl

pytestmark = pytest.mark.usefixtures("url")
FAILED = -5.0
HARMONY = next(tags for tags in REASONING_TAGS if tags.frame == "gpt-oss")
END = "<|im_end|>"
HEADER = "<|im_start|>assistant\n"
QWEN_CALL = generate("qwen2_5", "tool call").response.removesuffix(END)
CODE = "<code>print(12)</code>"
OUTPUT = "\n\n<interpreter>\n12\n</interpreter>\n\n"


def qwen_reply(text=RESULT["content"]):
    return f"<|im_start|>user\n<tool_response>\n{text}\n</tool_response>{END}\n{HEADER}"


@pytest.fixture
def warnings(caplog):
    slime._warn_about_masked_start.cache_clear()
    warn_about_masked_prose.cache_clear()
    return lambda: [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]


@pytest.fixture
def sent(scorer):
    """Return the messages of the first request, before tools are written as text."""

    def read():
        chat = scorer.asked[0][0][0]
        return list(chat.messages if isinstance(chat, ChatWithTools) else chat)

    return read


@pytest.fixture(scope="module")
def by_slime(tmp_path_factory):
    folders = {}

    def score(*pieces, name="qwen2_5", prompt=None, seen=None, masked=0, policy=None, **flags):
        """Score the pieces of the policy and the environment in turn, with `masked` hidden."""
        tokenizer = make_tokenizer(name)
        if name not in folders:
            folders[name] = tmp_path_factory.mktemp(name)
            tokenizer.save_pretrained(folders[name])
        templated = tokenizer.apply_chat_template(
            [WEATHER], tokenize=False, add_generation_prompt=True
        )
        ids = [tokenizer.encode(piece) for piece in pieces]
        mask = [int(i % 2 == 0 and i >= masked) for i, piece in enumerate(ids) for _ in piece]
        sample = SimpleNamespace(
            prompt=prompt or templated,
            response="".join(pieces),
            tokens=sum(ids, tokenizer.encode(seen or templated)),
            loss_mask=mask,
            label=None,
            metadata={},
        )
        args = SimpleNamespace(hf_checkpoint=str(folders[name]), **flags)
        return asyncio.run(slime.reward_func_of(failed=FAILED, policy=policy)(args, sample))

    return score


def by_verl(*pieces, n_turns=4, name="qwen2_5", has_mask=False, max_tokens=None, messages=None):
    """Score pieces of text, or lists of texts that are tokenized separately."""
    tokenizer = make_tokenizer(name)
    prompt = torch.tensor(tokenizer.encode(generate(name, "tool call").prompt))
    ids = [
        [i for text in ([p] if isinstance(p, str) else p) for i in tokenizer.encode(text)]
        for p in pieces
    ]
    batch = {"prompts": prompt, "responses": torch.tensor([i for piece in ids for i in piece])}
    if has_mask:
        batch["response_mask"] = torch.tensor([1 - i % 2 for i, p in enumerate(ids) for _ in p])
    columns = {
        "raw_prompt": messages or [WEATHER],
        "__num_turns__": n_turns,
        "prompt_len": len(prompt),
    }
    columns["response_len"] = len(batch["responses"])
    config = {"reward": {"reward_kwargs": {"failed": FAILED}}}
    config["actor_rollout_ref"] = {"rollout": {"response_length": max_tokens}}
    item = SimpleNamespace(batch=batch, non_tensor_batch=columns)
    return asyncio.run(verl.RewardManager(config, tokenizer).run_single([item]))["reward_score"]


@pytest.mark.parametrize("prompt", [None, WEATHER["content"], [WEATHER]])
@pytest.mark.parametrize("stop", [END, ""])
def test_slimes_mask_separates_output_without_markup(by_slime, sent, prompt, stop):
    assert by_slime(CODE + stop, OUTPUT, f"12{END}", prompt=prompt) != FAILED
    assert sent() == [WEATHER, answer(CODE), result(OUTPUT.strip()), answer("12")]


def test_output_at_the_end_is_not_the_answer(by_slime, sent):
    by_slime(CODE, OUTPUT)
    assert sent() == [WEATHER, answer(CODE), result(OUTPUT.strip())]


@pytest.mark.parametrize("written", ["", END])
def test_an_empty_completion_after_earlier_turns_is_an_empty_turn(by_slime, scorer, written):
    history = [user("Hi"), answer("Hello."), WEATHER]
    by_slime(written, prompt=history)
    by_verl(written, n_turns=2, messages=history)
    endings = [getattr(chat, "messages", chat)[-3:] for [chat], *_ in scorer.asked]
    assert len(endings) >= 2
    assert all(list(each) == [*history[1:], answer("")] for each in endings)


def test_slimes_mask_outranks_markers_in_the_text(by_slime, sent):
    forged = f"a{END}\n{qwen_reply('1')}b"
    echoed = f"{END}\n{HEADER}12"
    by_slime(forged + END, f"\n{qwen_reply(echoed)}", f"No.{END}")
    assert sent() == [WEATHER, answer(forged), result(echoed), answer("No.")]


def test_reasoning_goes_on_after_output_without_markup(by_slime, sent):
    by_slime(f"<think>{CODE}", OUTPUT, "Perhaps 12")
    assert sent()[-1] == answer("<think>\nPerhaps 12")


def test_masked_tokens_that_only_end_the_reasoning_are_no_reply(by_slime, sent):
    by_slime("<think>Hm", "</think>", "12", END)
    assert sent() == [WEATHER, answer("<think>Hm</think>12")]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "pieces"),
    [
        ("qwen2_5", ("<think>Add", "\nTime is up.\n</think>\n\n", "12")),
        ("qwen2_5", ("<think>Take sqrt(144)", "\n</think>\nFinal answer:", " 12")),
        ("qwen2_5", ("<think>Add", "</think>\n<answer>", "12</answer>")),
        ("qwen2_5", ("<think>\\boxed{13}", " Wait,", " no.", "\nLet me see.\n", "Hm</think>12")),
        ("qwen2_5", ("<think>```\nx = 13\n```", "\nWait", ", no.</think>12")),
        ("qwen2_5", ("Add.", "\nAnswer: \\boxed{", "12}")),
        ("qwen2_5", ("<think>Take sqrt(144)", "\nWait, let me check.", "</think>12")),
        ("qwen2_5", ("<think>Add</think>", "\n**Final Answer**\n", "12")),
        ("qwen2_5", ("It is", f" 12.{END}")),
        ("qwen3_6", ("Add", "\nTime is up.\n</think>\n\n", "12")),
        ("qwen3_6", ("Add", "\nAlternatively,", " perhaps 12")),
        ("qwen2_5", ("<think><b>Add</b>", "I have used 1000 tokens.</think>\nMy code:\n", "12")),
        ("qwen2_5", ("Add", " Time is up. Final answer:", " 12")),
        ("qwen2_5", ("<answer>12", "</answer>")),
        ("qwen2_5", ("<think>Add", "\n[Thinking budget exceeded]\n</think>\n\n", "12")),
        ("qwen2_5", ("<think>Add", "\nTime is up: answer now.\n</think>\n\n", "12")),
        ("qwen2_5", ("Add", "\nThe correct answer is: ", "12")),
        ("qwen2_5", ("Add", "\nWhat is the final answer? Answer:", " 12")),
        ("qwen2_5", ("Add", "\nTherefore, the answer (arabic numerals) is", " 12")),
        ("qwen2_5", ("<think>Add", " Wait let me check.", "</think>12")),
        ("qwen2_5", ("<think>Add", "\nOn the other hand,", " no.</think>12")),
        ("qwen2_5", ("<answer>13</answer>", "\nWait", ", <answer>12</answer>")),
        ("qwen2_5", ("\\boxed{12}", f".{END}")),
        ("qwen2_5", ("Answer:", f" 12{END}")),
        ("gemma4", ("<|channel>thought\nAdd", "\nTime is up.\n<channel|>", "12")),
        ("gptoss", (HARMONY.opening + "Add", f" Time is up.{HARMONY.closing}", "12<|return|>")),
    ],
)
def test_forced_text_is_read_as_without_a_mask(by_slime, scorer, name, pieces):
    for each in (pieces, ["".join(pieces)]):
        by_slime(*each, name=name)
    masked, plain = (chats for chats, *_ in scorer.asked)
    assert masked == plain


def test_forced_text_stays_in_verls_turn(sent):
    by_verl("<think>Add", " Time is up.</think>", "12", has_mask=True, n_turns=2)
    assert sent() == [WEATHER, answer("<think>Add Time is up.</think>12")]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("call", "output"),
    [
        (f"<think>{CODE}", "12"),
        (f"<think>{CODE}", "<out></think>12</out>"),
        ("<think>Look it up.", "<information>12"),
        ("<think>```python\nprint(12)\n```", "\n12\n"),
        ('<think>{"name": "add", "arguments": {}}', "12"),
        ("<think>Hm.", "\nThat is no action. Write <search> and </search>.\n"),
        ("Action: add 7 5", "\nObservation: 12\nThought:"),
        ("Action: add 7 5\nObservation:", " 12\n"),
        ("Action: search[x]", "\nParis is big.\nThought:"),
        ("<think><search>x</search>\n<information>", "Paris"),
        ("<think>Look it up.", "\n<|begin_search_result|>Paris<|end_search_result|>\n"),
        ("```python\nprint(x)\n```", "\n1, 2, 3,"),
        ("```python\nprint(x)\n```", "\n</think>12\n"),
        ("calc(7 + 5)", " 12 "),
        ("I guess 5.", "\nToo low.\n"),
        (f"I guess 5.{END}", "Guess again:"),
        ("<think><|begin_of_query|>x<|end_of_query|>", "<|begin_of_documents|>Basel"),
        ("\\boxed{13}", " Incorrect, try again. "),
        ("\\boxed{13}", " Wrong. Give your final answer:"),
        ("<think>SEARCH river", " Wait 5 seconds and retry."),
        ("<think>Add", "\nOnce more.\n"),
        ("<search>river</search>", "\nThe Rhine flows through Basel, Strasbourg,"),
        ("Action: search[river]", "\nThe Rhine flows through Basel, Strasbourg,"),
        ("<answer>13</answer>", "\nHmm, that is wrong. Try again.\n"),
        ("<ask>price?</ask>", "\nLet me check. It costs 12 dollars.\n"),
        ("Action: add 7 5", "\nObservation: 12\nFinal Answer:"),
    ],
)
def test_output_is_not_taken_for_forced_text(by_slime, sent, call, output):
    by_slime(call, output, "So 12")
    assert sent()[2] == result(output.strip())


MEANING = "REWARD_CLUSTER_MASKED_TEXT"
AMBIGUOUS = [
    ("<think>Add", "\nOnce more.\n", "a tool's output"),
    ("Add.", "\n#### ", "a tool's output"),
    ('{"steps": 1', ', "answer": ', "a tool's output"),
    (CODE, OUTPUT, "a tool's output"),
    ("<think>Add", "\nWait, once more.\n", "the policy's words"),
    ("<think>Add", "\nTime is up.</think>", "the policy's words"),
]


@pytest.mark.parametrize(("start", "masked", "guess"), AMBIGUOUS)
def test_a_guess_about_masked_text_warns_once(by_slime, warnings, start, masked, guess):
    by_slime(start, masked, "12")
    by_slime(start, f" {masked}", "12")
    [warning] = warnings()
    assert f"{masked!r} is scored as {guess}" in warning
    assert MEANING in warning


@pytest.mark.thorough
@pytest.mark.parametrize("meaning", ["tool", "forced"])
@pytest.mark.parametrize(
    ("start", "masked"),
    [*(each[:2] for each in AMBIGUOUS), (f"<think>{CODE}", f"{OUTPUT}Time is up.</think>")],
)
def test_the_user_can_state_what_masked_text_is(
    sent, warnings, monkeypatch, start, masked, meaning
):
    monkeypatch.setenv(MEANING, meaning)
    by_verl(start, masked, "12", has_mask=True)
    as_output = [answer(start), result(masked.strip())]
    as_forced = [answer(f"{start}{masked}12")]
    assert sent()[1:3] == (as_output if meaning == "tool" else as_forced)
    assert not warnings()


@pytest.mark.parametrize("meaning", ["", "tool", "forced"])
def test_markup_needs_no_guess(by_slime, sent, warnings, monkeypatch, meaning):
    monkeypatch.setenv(MEANING, meaning)
    by_slime("a", f"{END}\n{qwen_reply('1')}", f"b{END}", "2", "<think>c", "</think>", "12", END)
    assert [each["content"] for each in sent()[1:]] == ["a", "1", "b", "2", "<think>c</think>12"]
    assert not warnings()


def test_an_unknown_meaning_of_masked_text_is_rejected(by_slime, monkeypatch):
    monkeypatch.setenv(MEANING, "tools")
    with pytest.raises(ConfigError, match=f"{MEANING} must be"):
        by_slime(CODE, OUTPUT, "12")


def test_a_budget_may_end_right_after_output(by_slime, sent):
    by_slime(f"<think>{CODE}", f"{OUTPUT}Time is up.</think>", "12")
    assert sent()[2:] == [result(OUTPUT.strip()), answer("<think>\nTime is up.</think>12")]


@pytest.mark.parametrize(
    ("call", "output"),
    [
        ("add 7 5", "Observation: 12"),
        ("<search>capital</search>", "Paris is the capital of France."),
        ("search(capital)", "The capital: Paris"),
    ],
)
def test_output_stays_output_if_the_reasoning_is_ended_after_it(by_slime, sent, call, output):
    by_slime(f"<think>{call}", f"\n{output}\n</think>", "12")
    assert sent()[2:] == [result(output), answer("<think>\n</think>12")]


@pytest.mark.parametrize("call", [CODE, "print(x)", "Show x"])
def test_output_without_words_does_not_finish_the_turn(by_slime, sent, call):
    by_slime(call, f"[]{END}")
    assert sent()[1:] == [answer(call), result(f"[]{END}")]


def test_a_reply_may_follow_forced_text(by_slime, sent):
    by_slime("<think>Hm", f"</think>I give up.{END}\n{qwen_reply('1')}", "12")
    assert sent()[1:] == [answer("<think>Hm</think>I give up."), result("1"), answer("12")]


def test_a_masked_turn_between_two_replies_is_a_turn(by_slime, sent):
    reply = f"\n<|im_start|>user\nAgain.{END}\n{HEADER}"
    by_slime(f"13{END}", f"{reply}14{END}{reply}", "12")
    assert sent()[1:] == [answer("13"), user("Again."), answer("14"), user("Again."), answer("12")]


def test_a_prefill_that_the_policy_did_not_see_is_not_its_response(by_slime, sent):
    by_slime(f"12{END}", name="qwen3_6", seen=f"<|im_start|>user\nHi{END}\n{HEADER}")
    assert sent() == [WEATHER, answer("12")]


def test_an_off_policy_mask_does_not_hide_earlier_replies(by_slime, sent, warnings):
    by_slime(f"a{END}", f"\n{qwen_reply('1')}", "b", "", f"c{END}", masked=4)
    assert sent() == [WEATHER, answer("a"), result("1"), answer("bc")]
    assert "--mask-offpolicy-in-partial-rollout" in warnings()[0]


def test_a_partial_rollout_without_an_environment_is_one_turn(by_slime, sent, warnings):
    by_slime("It is", "", f" 12{END}", masked=2, custom_generate_function_path=None)
    assert sent() == [WEATHER, answer("It is 12")]
    assert not warnings()


def test_slime_says_that_a_mask_needs_the_tokenizer(by_slime):
    with pytest.raises(ConfigError, match="set `policy`"):
        by_slime(CODE, OUTPUT, "12", policy="")


@pytest.mark.parametrize("n_turns", [4, 0, None])
@pytest.mark.parametrize("stop", [f"{END}\n", "<|endoftext|>"])
def test_verls_reply_may_follow_any_stop_token(sent, stop, n_turns):
    by_verl(QWEN_CALL + stop, qwen_reply(), f"No.{END}", n_turns=n_turns)
    assert sent() == [WEATHER, CALL, RESULT, answer("No.")]


def test_verls_reply_may_follow_a_turn_that_was_cut_off(sent):
    by_verl(QWEN_CALL, qwen_reply(), f"No.{END}")
    assert sent() == [WEATHER, CALL, RESULT, answer("No.")]


def test_a_result_may_lack_the_templates_quotes(sent):
    opening = "<|start|>functions.get_weather to=assistant<|channel|>commentary<|message|>"
    reply = f"{opening}{RESULT['content']}<|end|><|start|>assistant"
    call = generate("gptoss", "tool call").response
    by_verl(call, reply, "<|channel|>final<|message|>No.<|return|>", name="gptoss")
    assert sent() == [WEATHER, CALL, RESULT, answer("No.")]


def test_parallel_results_are_one_reply_but_an_empty_turn_stays(sent, scorer):
    reply = '<|tool_response>response:get_weather{value:<|"|>%s<|"|>}<tool_response|>'
    call = generate("gemma4", "tool call").response.removesuffix("<|tool_response>")
    by_verl(call, reply % 1 + reply % 2, "No.<turn|>", name="gemma4")
    assert [each["content"] for each in sent()[2:]] == ["1", "2", "No."]
    scorer.asked.clear()
    by_verl(f"a{END}\n{qwen_reply('1')}{END}\n{qwen_reply('2')}b{END}", n_turns=6)
    assert [each["content"] for each in sent()[1:]] == ["a", "1", "", "2", "b"]


def test_a_reply_that_verl_cut_off_is_not_the_answer(sent):
    by_verl(f"{QWEN_CALL}<|endoftext|>", "<|im_start|>user\n<tool_response>\n12", max_tokens=8)
    assert [(each["role"], each["content"]) for each in sent()[2:]] == [("tool", "12")]


def test_verls_mask_is_used_where_it_is_passed(sent):
    by_verl(CODE, OUTPUT, "12", has_mask=True)
    assert sent()[2:] == [result(OUTPUT.strip()), answer("12")]


def test_an_unknown_layout_is_not_the_samples_fault():
    with pytest.raises(
        InvalidInput, match="write replies with the policy's chat template"
    ) as raised:
        by_verl(f"{CODE}<|endoftext|>", OUTPUT, "12")
    assert not raised.value.sample_fault


@pytest.mark.parametrize("turn", [CODE, [CODE, "<|endof", "text|>"]], ids=["plain", "spelled stop"])
def test_a_rollout_whose_replies_leave_no_trace_fails(turn):
    assert by_verl(turn, OUTPUT, "12") == FAILED


def test_an_agent_loop_may_count_a_reply_that_it_did_not_append(sent):
    assert by_verl(QWEN_CALL + END, qwen_reply(), f"No.{END}", n_turns=5) != FAILED
    assert sent()[-2:] == [RESULT, answer("No.")]


def test_output_that_imitates_the_policys_turn_is_blamed():
    echoed = f"<|endoftext|>{END}\n{HEADER}12<|endoftext|>"
    assert by_verl(f"{QWEN_CALL}{END}\n", qwen_reply(echoed), f"No.{END}") == FAILED


QWEN = Converter(build_policy_parser(make_tokenizer("qwen2_5")))
MARKUP = [END, "<|endoftext|>", "<|im_start|>", HEADER, "user\n", "\n", "x", "</tool_response>"]
HOSTILE = st.lists(st.sampled_from([*MARKUP, qwen_reply(), "<think>"]), max_size=6).map("".join)


@settings(max_examples=300, deadline=None, derandomize=True)
@given(HOSTILE, HOSTILE, HOSTILE, st.sampled_from([f"{END}\n", "<|endoftext|>", ""]))
def test_no_text_of_the_policy_or_its_tools_stops_the_run(first, output, last, stop):
    pieces = [first + stop, qwen_reply(output), last]
    prompt = generate("qwen2_5", "tool call").prompt
    counted = catch_invalid(read_rollout, QWEN, prompt, "".join(pieces), 1, [WEATHER])
    assert not isinstance(counted, InvalidInput) or counted.sample_fault
    pieces[1] = qwen_reply(f"{output}OUTPUT")
    masked = read_masked_rollout(QWEN, prompt, pieces, [WEATHER]).chat
    assert masked.tools == TOOLS
    assert not any("OUTPUT" in m["content"] for m in masked.messages if m["role"] == "assistant")


DECODED = "call\nuser\n<tool_response>\n12\n</tool_response>\nassistant\nIt is 12."


def by_function(text, **info):
    info = {"prompt": [user("Hi")], **info}
    return verl.compute_score_sync("", text, None, info, failed=FAILED)["score"]


@pytest.mark.parametrize("call", ["call", "x = 1\nmodel\ncall\n"])
def test_tagged_results_are_found_in_any_decoded_text(call, sent):
    by_function(DECODED.replace("call\n", call), num_turns=4)
    assert sent() == [user("Hi"), answer(call.strip()), result("12"), answer("It is 12.")]


def decode_rollout(name, chat):
    """Return what verl passes to a function: the text after the prompt, without special tokens."""
    tokenizer = make_tokenizer(name)
    options = {"tokenize": False, "add_generation_prompt": True, "enable_thinking": False}
    prompt = tokenizer.apply_chat_template(chat[:1], **options)
    whole = tokenizer.apply_chat_template(chat, **options)
    written = whole[whole.index(chat[1]["content"], prompt.index(chat[0]["content"])) :]
    return tokenizer.decode(tokenizer.encode(written), skip_special_tokens=True)


@pytest.mark.parametrize("reply", [user("Thanks. ###STOP###"), result("12")])
@pytest.mark.parametrize("name", ["qwen2_5", "qwen3", "lfm2"])
def test_a_decoded_rollout_may_end_with_a_reply(name, reply, sent):
    chat = [user("Hi"), answer("Let me see."), reply]

    assert by_function(decode_rollout(name, chat), num_turns=3) != FAILED
    assert [each["role"] for each in sent()] == ["user", "assistant", reply["role"]]
    assert sent()[1] == chat[1]


@pytest.mark.parametrize("n_messages", [3, 4])
@pytest.mark.parametrize("end", ["", "."])
def test_llamas_decoded_turns_are_found_after_a_word(end, n_messages, sent):
    chat = [user("Hi"), answer(f"It is 13{end}"), user(f"Try again{end}"), answer("It is 12")]
    last = "It is 12" if n_messages == 4 else ""

    by_function(decode_rollout("llama3_1", chat[:3]) + last, num_turns=n_messages)

    assert sent() == chat[:n_messages]


@pytest.mark.parametrize(
    ("text", "num_turns"),
    [
        ("Hm.\nuser\nThanks.\nassistant\nHidden.", 3),
        (DECODED.replace("call", "call\nuser\n<tool_response>Hidden."), 4),
        ("Hm.\nuser\n<tool_response>Hidden.\nuser\nTry again.\nassistant\n", 3),
        ("Hm.\nuser\n<tool_response>\nuser\nNo.\nassistant\nHidden.", 4),
        ("Hm.\nuser\n<tool_response>Hidden.\nuser\nNo.\nassistant\n</tool_response>", 4),
    ],
)
def test_the_policy_cannot_hide_text_in_a_decoded_rollout(text, num_turns):
    assert by_function(text, num_turns=num_turns) == FAILED


@pytest.mark.parametrize(
    ("first", "reply", "last"),
    [
        ("Good.", user("Try again"), "cd /home/user\n\nHidden."),
        ("Good.user\n\nHidden", user("Try again."), "Good."),
        ("Good.system\n\nHidden", user("Try again."), "Good."),
        ("Good.", user("Try again"), "Hidden.assistant\n\nGood."),
        ("Hm.\nuser\n<tool_response>", result("12"), "Hidden.</tool_response>\nassistant\nGood."),
        ("Hm.\nuser\n<tool_response>", result("12"), "Hidden."),
    ],
)
def test_llama_cannot_hide_text_in_a_decoded_rollout(first, reply, last):
    text = decode_rollout("llama3_1", [user("Hi"), answer(first), reply]) + last

    assert by_function(text, num_turns=4) == FAILED


def test_llamas_turn_is_found_after_an_empty_reply(sent):
    chat = [user("Hi"), answer("It is 13"), user(""), answer("It is 12.")]

    by_function(decode_rollout("llama3_1", chat[:3]) + "It is 12.", num_turns=4)

    assert sent() == chat


def test_llamas_first_reply_is_found_if_it_was_cut(sent):
    text = decode_rollout("llama3_1", [user("Hi"), answer("It is 13"), user("Try again")])

    by_function(text.partition(" again")[0], num_turns=3)

    assert sent() == [user("Hi"), answer("It is 13"), user("Try")]


@pytest.mark.parametrize("template", ["llama3_1", "qwen2_5"])
def test_the_policy_may_end_a_paragraph_with_a_role(template, sent):
    chat = [user("Hi"), answer("Which?"), user("Mine."), answer("Use homeassistant\n\nRun it.")]

    by_function(decode_rollout(template, chat[:3]) + chat[3]["content"], num_turns=4)

    assert sent() == chat


def test_a_users_message_is_not_taken_for_llamas_text():
    chat = [user("Hi"), answer("Yes?"), user("Sum."), answer("It is 13"), user("Try again")]

    text = decode_rollout("llama3_1", chat) + "cd /home/user\n\nIt is 12."

    assert by_function(text, num_turns=6) == FAILED


def test_qwens_tool_result_may_end_a_paragraph_with_a_role(sent):
    chat = [user("Hi"), answer("Let me see."), result("See /voice-assistant\n\nIt is 12.")]

    by_function(decode_rollout("qwen2_5", chat) + "12.", num_turns=4)

    assert sent() == [*chat, answer("12.")]


def test_qwens_text_is_not_split_as_llamas_if_a_turn_is_missing(sent):
    chat = [user("Hi"), answer("Where?"), user("At home."), answer("cd /home/user\n\nThen ls.")]

    by_function(decode_rollout("qwen2_5", chat[:3]) + chat[3]["content"], num_turns=5)

    assert sent() == chat


def test_a_decoded_turn_loses_the_empty_reasoning_of_its_template(sent):
    chat = [user("Hi"), answer("Let me see."), result("12")]

    by_function(decode_rollout("qwen3", chat) + "It is 12.", num_turns=4)

    assert sent() == [*chat, answer("It is 12.")]


def test_media_is_kept_if_the_tool_definitions_stay_text():
    tokenizer = make_tokenizer("gptoss")
    place = {"type": "object", "properties": {"x": {"type": "integer"}}}
    parameters = {"type": "object", "properties": {"place": place}}
    function = {"name": "zoom", "description": "Zoom in.", "parameters": parameters}
    prompt = tokenizer.apply_chat_template(
        [user("<|vision_start|><|image_pad|><|image_pad|><|vision_end|>Where?")],
        tools=[{"type": "function", "function": function}],
        tokenize=False,
        add_generation_prompt=True,
    )

    image = {"type": "image", "image": "a.png"}
    raw = [{"role": "user", "content": [image, {"type": "text", "text": "Where?"}]}]
    converter = Converter(build_policy_parser(tokenizer))
    response = "<|channel|>final<|message|>Here.<|return|>"

    system, *turns = read_rollout(converter, prompt, response, 0, raw).messages

    assert "Zoom in." in system["content"]
    media = {"images": [image], "image_places": [[0, 0]]}
    assert turns == [user("Where?") | media, answer("Here.")]


@pytest.mark.parametrize(
    "forced", ["\nWait, let me check again.", "\nFinal answer:", "\nTime is up.\n</think>"]
)
def test_text_can_be_forced_after_an_answer(by_slime, sent, forced):
    by_slime("<think>Add. <answer>13</answer>", forced, f" 12{END}")
    assert [message["role"] for message in sent()] == ["user", "assistant"]
