"""Rollouts in the chat templates that TRL ships, as each trainer sends them, and their true ids.

Everything here comes from `apply_chat_template`; nothing is rendered or parsed by the package.
"""

import copy
import json
import re
from contextlib import suppress
from functools import cache
from os.path import commonprefix
from typing import NamedTuple

from support.public_templates import answer, result, sources, system, user
from tokenizers import AddedToken
from transformers import AutoTokenizer
from transformers.utils import chat_template_utils

from cluster import ChatWithTools
from cluster.checkpoint import locate

SOURCES = sources()
_CONTROL = re.compile(
    r"<\|/?[\w\"]+\|?>|<\w+\|>|<｜[\w▁]+｜>|\[/?[A-Z_]{4,}\]|\[gMASK\]|<sop>|〈\|EOS\|〉"
    r"|</?(?:start|end)_of_\w+>|</?(?:think|tool_call|tool_response|arg_key|arg_value|assistant)>"
)
_GENERATED = re.compile(r"</?(?:think|tool_call|tool_response|arg_key|arg_value)>|<\|?tool_|<\|\"")
"""Tokens that vocabularies do not mark as special, because the model generates them as text."""
_ROLE_TOKENS = ("<|system|>", "<|user|>", "<|assistant|>", "<|tool|>")
_BOS_AND_EOS = {
    "cohere": ("<BOS_TOKEN>", "<|END_OF_TURN_TOKEN|>"),
    "deepseek": ("<｜begin▁of▁sentence｜>", "<｜end▁of▁sentence｜>"),
    "gemma": ("<bos>", "<eos>"),
    "diffusion": ("<bos>", "<eos>"),
    "lfm2": ("<|startoftext|>", "<|im_end|>"),
    "llama": ("<|begin_of_text|>", "<|eot_id|>"),
    "llava": ("<s>", "</s>"),
    "mistral": ("<s>", "</s>"),
    "muse": ("<|begin_of_text|>", "<|end_of_text|>"),
}
PAD = "[PAD]"

CITY = {"type": "string", "description": "Its name."}
DAYS = {"type": "integer", "description": "How far ahead."}
UNIT = {"type": "string", "description": "The scale.", "enum": ["C", "F"]}
PARAMETERS = {"type": "object", "properties": {"city": CITY, "days": DAYS, "unit": UNIT}}
FUNCTION = {"name": "get_weather", "description": "The forecast for a city."}
TOOLS = [
    {"type": "function", "function": FUNCTION | {"parameters": PARAMETERS | {"required": ["city"]}}}
]


def calling(number, **arguments):
    function = {"name": "get_weather", "arguments": arguments}
    call = {"id": f"call{number:05}", "type": "function", "function": function}
    return answer("", tool_calls=[call])


ASKED = user("What is 12 * 3?\nBe brief.")
SAID = answer("It is **36**.\n\n1. Add 12 three times.")
WEATHER = user("Will it rain in Rome?")
CALL = calling(0, city="Naples", days=2)
RESULT = result('{"rain": false}', tool_call_id="call00000", name="get_weather")
REASONING = "Twelve, three times."
ROLLOUTS = {
    "plain": ChatWithTools([ASKED, SAID]),
    "system": ChatWithTools([system("Answer in French."), ASKED, SAID]),
    "common system": ChatWithTools([system("You are a helpful assistant."), ASKED, SAID]),
    "multi-turn": ChatWithTools([user("Hi"), answer("Hello! 你好"), ASKED, SAID]),
    "reasoning": ChatWithTools([ASKED, answer("36.", reasoning_content=REASONING)]),
    "cut off": ChatWithTools([ASKED, answer("It is thirty")]),
    "padded": ChatWithTools([ASKED, SAID]),
    "tool call": ChatWithTools([WEATHER, CALL], TOOLS),
    "tool result": ChatWithTools(
        [system("Be brief."), WEATHER, CALL, RESULT, answer("No.")], TOOLS
    ),
}


def define(name, description, **properties):
    parameters = {"type": "object", "properties": properties, "required": [next(iter(properties))]}
    function = {"name": name, "description": description, "parameters": parameters}
    return {"type": "function", "function": function}


AREA = {"type": "object", "description": "Where to look.", "properties": {"city": CITY}}
SITE = {"type": "string", "description": "A domain.", "default": "all"}
LIMIT = {"type": "number", "description": "At most.\nHint: few", "default": 5}
WORDS = {"type": "array", "description": "What to find.", "items": {"type": "string"}}
SEVERAL = [define("search", "Finds pages.", limit=LIMIT, site=SITE, words=WORDS), *TOOLS]
NESTED = [define("search", "Finds pages.", area=AREA, words=WORDS), *TOOLS]
TOOL_SETS = {
    "several tools": ChatWithTools([WEATHER, CALL], SEVERAL),
    "nested schema": ChatWithTools([system("Be brief."), WEATHER, answer("No.")], NESTED),
}
KINDS = ROLLOUTS | TOOL_SETS
_REGISTERED = {}


def register(name, tokenizer, source, strips=False):
    """Make `make_tokenizer(name)` return a vocabulary with a template and its control tokens.

    With `strips`, these tokens absorb the whitespace after them, as Phi-3's do.
    """
    tokenizer.chat_template = source
    known = tokenizer.get_added_vocab()
    for token in sorted({*_CONTROL.findall(source)} - {*known, "[INST]", "[/INST]"}):
        if "think>" not in token:
            added = AddedToken(token, special=True, normalized=False, rstrip=strips)
            tokenizer.add_tokens([added], special_tokens=True)
    tokenizer.backend_tokenizer.post_processor = None
    _REGISTERED[name] = tokenizer


@cache
def _base_tokenizer():
    return AutoTokenizer.from_pretrained(locate("tiny"))


@cache
def make_tokenizer(name):
    """Return the built-in vocabulary with a template and the control tokens that it writes."""
    if name in _REGISTERED:
        return _REGISTERED[name]
    tokenizer = copy.deepcopy(_base_tokenizer())
    source = SOURCES[name]
    tokenizer.chat_template = source
    bos, eos = next((v for k, v in _BOS_AND_EOS.items() if name.startswith(k)), (None, None))
    tokens = {*_CONTROL.findall(source), *(_ROLE_TOKENS if "'<|' +" in source else ())}
    for token in sorted({*tokens, bos or "<|endoftext|>", eos or "<|endoftext|>"}):
        special = not _GENERATED.match(token)
        tokenizer.add_tokens([AddedToken(token, special=special, normalized=False)], special)
    tokenizer.backend_tokenizer.post_processor = None
    tokenizer.bos_token = bos
    tokenizer.eos_token = eos or "<|endoftext|>"
    return tokenizer


def render(tokenizer, chat, **options):
    """Return Transformers' text for a chat, or None if the template cannot express all of it."""
    for messages in _spellings(tokenizer, chat.messages):
        with suppress(Exception):  # A template can raise any exception.
            text = tokenizer.apply_chat_template(
                messages, chat.tools or None, tokenize=False, **options
            )
            wanted = [m["content"].split()[-1] for m in chat.messages if m["content"]]
            wanted += ["forecast"] * bool(chat.tools)
            wanted += ["Naples"] * any("tool_calls" in m for m in chat.messages)
            if all(word.strip('}"') in text for word in wanted):
                return text
    return None


def _spellings(tokenizer, messages):
    """Yield the messages as different templates need them."""
    source = tokenizer.chat_template
    if "reasoning_content" not in source and re.search(r"""[.'"]thinking""", source):
        messages = [
            m | {"thinking": m["reasoning_content"]} if "reasoning_content" in m else m
            for m in messages
        ]
    yield messages
    yield [_with_json_arguments(m) for m in messages]
    yield [m | {"content": [{"type": "text", "text": m["content"]}]} for m in messages]


def _with_json_arguments(message):
    calls = copy.deepcopy(message.get("tool_calls", []))
    for call in calls:
        call["function"]["arguments"] = json.dumps(call["function"]["arguments"])
    return message | {"tool_calls": calls} if calls else message


class Generated(NamedTuple):
    """A rollout as text.

    Attributes:
        prompt: The rendered prompt.
        response: What the policy generates, up to its stop token.
        originals: The rollout's chat, then the other chats that give the same two texts.
    """

    prompt: str
    response: str
    originals: list


def generate(name, kind):
    """Return a rollout in the template `name`, or None if the template cannot express it."""
    return _generate(name, kind, chat_template_utils.datetime.now().date())


@cache
def _generate(name, kind, _day):
    """The day is part of the cache's key, because templates write it and `on_day` changes it."""
    tokenizer = make_tokenizer(name)
    chat = KINDS[kind]
    *before, last = chat.messages
    options = {"enable_thinking": True} if kind == "reasoning" else {}
    asked = ChatWithTools(before, chat.tools)
    prompt = render(tokenizer, asked, add_generation_prompt=True, **options)
    whole = render(tokenizer, chat, **options)
    if prompt is None or whole is None:
        return None
    if name.startswith("plain"):
        response = _write_plain_response(prompt, chat, tokenizer.eos_token)
    else:
        response = _cut_response(prompt, whole, kind)
    if response is None:
        return None
    if kind == "cut off":
        response = response[: response.rindex("thirty") + len("thirty")]
    elif name.startswith("glm"):  # It stops at the role that is to speak next.
        response += "<|observation|>" if "tool_calls" in last else "<|user|>"
    originals = [chat]
    if kind == "reasoning" and "</think>" in response:  # Tags in the content give this text too.
        written = prompt[prompt.rfind("<think>") :] * prompt.rstrip().endswith("<think>") + response
        content = written[written.index("<think>") : written.index("36.") + 3]
        originals.append(ChatWithTools([*before, answer(content)]))
    if name.startswith("plain") and "</think>" in response:
        opened = "<think>" * prompt.endswith("<think>")
        content = opened + response.removesuffix(tokenizer.eos_token)
        originals = [ChatWithTools([*before, answer(content.removeprefix(" "))])]
    for other in _list_lookalikes(asked):
        if render(tokenizer, other, add_generation_prompt=True, **options) == prompt:
            originals += [
                ChatWithTools([*other.messages, each.messages[-1]], other.tools)
                for each in originals
            ]
    return Generated(prompt, response, originals)


def _write_plain_response(prompt, chat, eos):
    """Return what a base model writes after a prompt in plain words."""
    last = chat.messages[-1]
    opening = " " * prompt.endswith(":")
    if prompt.endswith("<think>"):
        return f"{REASONING}</think> {last['content']}{eos}"
    if "reasoning_content" in last:
        opening += f"<think>{REASONING}</think> "
    return opening + last["content"] + eos


def _cut_response(prompt, whole, kind):
    """Return the part of a rendered chat that a policy would generate after `prompt`."""
    shared = len(commonprefix([prompt, whole]))  # noqa: RUF071
    if shared == len(prompt):
        response = whole[shared:]
    else:  # The generation prompt opens or skips reasoning in its own way.
        start = whole.rfind("<", 0, shared + 1) if prompt[shared - 1] in "<" else shared
        start = min(start, max(prompt.rfind("<think>"), prompt.rfind("<|channel>")))
        response = re.sub(r"\A\s*(<think>\s*)?</think>\s*", "", whole[start:])
        if prompt.rstrip().endswith("<think>"):
            thought = f"{REASONING}\n" * (kind == "reasoning")
            response = f"{thought}</think>\n\n{response}"
    if kind == "reasoning" and REASONING not in response:
        return None
    # Some templates go on after the stop token.
    return re.sub(r"(?s)(?<=<\|eot_id\|>).*|\n<\|endoftext\|>\Z", "", response).rstrip()


def _list_lookalikes(chat):
    """Yield prompts that some templates render like `chat`, so that no reader can tell."""
    first, *rest = chat.messages
    if first["role"] == "system":
        yield ChatWithTools(rest, chat.tools)  # It is the template's default.
        merged = user(f"{first['content']}\n\n{rest[0]['content']}")
        yield ChatWithTools([merged, *rest[1:]], chat.tools)
    if chat.tools:
        text = json.dumps(chat.tools)
        closed = re.sub(r'"required": \["\w+"\]', r'\g<0>, "additionalProperties": false', text)
        for each in (text, re.sub(r', "default": ("all"|5)', "", text)):
            yield ChatWithTools(chat.messages, json.loads(each.replace("integer", "number")))
            yield ChatWithTools(chat.messages, json.loads(each))
        yield ChatWithTools(chat.messages, json.loads(closed))
        ordered = [json.loads(json.dumps(tool["function"], sort_keys=True)) for tool in chat.tools]
        yield ChatWithTools(chat.messages, [{"type": "function", "function": f} for f in ordered])
