"""The chat templates of public models, as TRL ships them, and chats that meet their rules."""

import copy
import re
from contextlib import suppress
from datetime import datetime
from importlib.resources import files
from unittest.mock import Mock, patch

from tokenizers import AddedToken

from cluster import ChatWithTools, Encoding

_CONTROL = re.compile(
    r"<\|/?\w+\|?>|<\w+\|>|<｜[\w▁]+｜>|\[/?[A-Z_]+\]|</?s>|</?(?:start|end)_of_\w+>"
    r"|</?(?:think|tool_call|tool_response|arg_key|arg_value|user|assistant|system)>"
)
_PLAIN = re.compile(r"</?(?:think|tool_call|tool_response|arg_key|arg_value)>|<｜(?:User|Assist)")
"""Tokens that vocabularies do not mark as special, because the model generates them as text."""
_JOINED = ("<|system|>", "<|user|>", "<|assistant|>", "<|tool|>")
"""Tokens that some templates build from the role name."""


def message(role):
    return lambda content, **fields: {"role": role, "content": content, **fields}


system, user, answer, result = map(message, ("system", "user", "assistant", "tool"))


def call(arguments):
    function = {"name": "get_weather", "arguments": arguments}
    return answer("", tool_calls=[{"id": "abcdef123", "type": "function", "function": function}])


def tools(description="The weather of a city"):
    city = {"type": "string", "description": "Its name"}
    parameters = {"type": "object", "properties": {"city": city}, "required": ["city"]}
    function = {"name": "get_weather", "description": description, "parameters": parameters}
    return [{"type": "function", "function": function}]


_ASKED = user("What is 12*3?")
_SAID = answer("36.")
_THOUGHT = answer("<think>\n12*3 is 36.\n</think>\n\n36.")
CALLED = [user("Weather in Rome?"), call({"city": "Rome"})]
_RESULT = result("sunny", tool_call_id="abcdef123", name="get_weather")
CHATS = {
    "plain": {
        "one turn": [_ASKED, _SAID],
        "two turns": [_ASKED, _SAID, user("Sure?"), answer("Yes.")],
        "empty": [_ASKED, answer("")],
    },
    "systems": {
        "system": [system("Be terse."), _ASKED, _SAID],
        "empty": [system(""), _ASKED, _SAID],
        "late": [_ASKED, system("Be terse."), _SAID],
        "repeated": [_ASKED, user("And 1+1?"), _SAID, answer("2.")],
    },
    "thoughts": {
        "in the answer": [_ASKED, _THOUGHT],
        "not closed": [_ASKED, answer("<think>\nWell")],
        "not opened": [_ASKED, answer("Well\n</think>\n36.")],
        "earlier": [_ASKED, _THOUGHT, user("Sure?"), answer("Yes.")],
        "as a field": [_ASKED, answer("36.", reasoning_content="12*3 is 36.")],
    },
    "tools": {
        "offered": ChatWithTools([CALLED[0], answer("Sunny.")], tools()),
        "called": ChatWithTools(CALLED, tools()),
        "called, not offered": ChatWithTools(CALLED),
        "result": ChatWithTools([*CALLED, _RESULT, answer("It is sunny.")], tools()),
    },
}


def sources():
    """Return each template's text by name, except TRL's variants for training."""
    found = sorted((files("trl") / "chat_templates").glob("*.jinja"))
    return {f.stem: f.read_text("utf-8") for f in found if not f.stem.endswith("_training")}


def with_template(tokenizer, source):
    """Return a copy of `tokenizer` with the template and its control tokens."""
    found = copy.deepcopy(tokenizer)
    found.chat_template = source
    names = {*_CONTROL.findall(source), *(_JOINED if "'<|' +" in source else ())}
    for name in sorted(names - found.added_tokens_encoder.keys()):
        special = not _PLAIN.match(name)
        token = AddedToken(name, special=special, normalized=False)
        found.add_tokens([token], special_tokens=special)
    return found


def on_day(day=datetime(2024, 7, 26)):
    """Set the clock that Transformers gives templates, by default to the encoder's fixed date."""
    return patch("transformers.utils.chat_template_utils.datetime", Mock(now=lambda: day))


@on_day()
def pipeline_ids(tokenizer, chat):
    """Return the ids of the model card's snippet, or an empty list if the template raises."""
    chat = chat if isinstance(chat, ChatWithTools) else ChatWithTools(chat)
    for_deepseek = [call('{"city": "Rome"}') if m == CALLED[1] else m for m in chat.messages]
    for messages in (chat.messages, for_deepseek):
        with suppress(Exception):  # a template can raise any exception
            text = tokenizer.apply_chat_template(messages, chat.tools or None, tokenize=False)
            if "bos_token + '[INST] '" in tokenizer.chat_template:  # Llama-2: a BOS in each turn
                return tokenizer.apply_chat_template(messages, return_dict=False)
            return tokenizer.encode(text.removeprefix(tokenizer.bos_token or ""))
    return []


def move_dropped_system(tokenizer, chat):
    """Return `chat` with its system message in the user's, or None unless the template drops it."""
    match chat:
        case [{"role": "system"} as first, {"role": "user"} as second, *rest] if first["content"]:
            if pipeline_ids(tokenizer, chat) == pipeline_ids(tokenizer, chat[1:]):
                return [user(f"{first['content']}\n\n{second['content']}"), *rest]
    return None


def outcome(encoder, tokenizer, chat):
    """Describe how the encoder's ids compare with the pipeline's."""
    expected = pipeline_ids(tokenizer, chat)
    found = encoder.encode_all([chat])[0]
    if isinstance(found, Encoding):
        ids = found.input_ids.tolist()
        if ids == expected:
            return "equal"
        moved = move_dropped_system(tokenizer, chat)
        return "moved" if moved and ids == pipeline_ids(tokenizer, moved) else "WRONG"
    if not expected:
        return "template refuses"
    return "tools refused" if "leaves out" in found.message else "WRONG"
