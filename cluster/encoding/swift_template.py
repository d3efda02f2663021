"""The Jinja template that writes a chat as ms-swift did in training.

The tokenizer's template is kept if it writes the same text for test chats, because it also knows
tools. A template that is written here rejects those.
"""

from __future__ import annotations

import json
from typing import Any

from cluster.checkpoint.input_format import InputFormat
from cluster.checkpoint.swift_formats import EOS, SwiftFormat
from cluster.encoding.template_date import with_fixed_date

LAST_ROUND_ONLY = "{# Training showed the last prompt and its response, tokenized separately. #}"
"""Begins a template without markup. It omits the other messages on purpose, and no token spans the
start of the response. As a part of the template, it stays with a model that `train` saves."""

_QUESTION = {"role": "user", "content": "Hi"}
_ANSWER = {"role": "assistant", "content": "Yes."}
_SYSTEM = {"role": "system", "content": "Be terse."}
_CHECK_MESSAGES = (
    "{% for m in turns if m.role not in ('user', 'assistant') or m.content is not string %}"
    "{{ raise_exception('the format of this ms-swift model is known only for a system message and "
    "the text of the user and the assistant; pass a template for other messages as "
    "--chat-template') }}{% endfor %}"
)
_KEEP_LAST_ROUND = (
    "{% set system = '' %}"
    "{% set turns = turns[-2:] if messages[-1].role == 'assistant' else turns[-1:] %}"
)


def select_swift_template(tokenizer: Any, input_format: InputFormat) -> Any:
    """Return the template for `input_format`: the tokenizer's, unless training had other text."""
    own = tokenizer.chat_template
    swift = input_format.swift
    if swift is None or (swift.is_jinja and not own):
        return own
    written = None if swift.is_jinja else _write_template(swift, tokenizer)
    if not own:
        return written
    source = tokenizer.get_chat_template()
    with_system = _write_default_system(swift.default_system) + source
    trained = written or with_system
    chats = _list_test_chats(swift, input_format.system)
    expected = [_render(tokenizer, trained, chat, input_format) for chat in chats]

    def agrees(candidate: str) -> bool:
        texts = [_render(tokenizer, candidate, chat, input_format) for chat in chats]
        if texts[-1] is None:  # A template that rejects system messages writes no wrong text.
            return texts[:-1] == expected[:-1]
        return texts == expected

    if agrees(source):
        return own
    return with_system if agrees(with_system) else trained


def _list_test_chats(swift: SwiftFormat, system: str) -> list[list[dict[str, str]]]:
    """Return chats as they reach the template. The last has a system message of its own."""
    opening, closing = swift.reasoning or ("", "")
    reasoned = _ANSWER | {"content": f"{opening}\nHm.\n{closing}\n\nYes."}
    answers = [_ANSWER, reasoned] if swift.reasoning else [_ANSWER]
    start = [_SYSTEM | {"content": system}] if system else []
    chats = [[*start, *[_QUESTION, answer] * n] for answer in answers for n in (1, 2)]
    return [*chats, [_SYSTEM, _QUESTION, _ANSWER]]


def _render(tokenizer: Any, source: str, chat: Any, input_format: InputFormat) -> str | None:
    arguments = with_fixed_date(tokenizer, {"chat_template": source})
    try:
        text: str = tokenizer.apply_chat_template(chat, tokenize=False, **arguments)
    except Exception:  # A template may raise any exception.
        return None
    return text if input_format.ending == "template" else text.rstrip("\n")


def _write_default_system(system: str) -> str:
    if not system:
        return ""
    message = _quote({"role": "system", "content": system})
    return (
        "{% if messages[0].role != 'system' %}"
        f"{{% set messages = [{message}] + messages %}}{{% endif %}}{{{{ '' }}}}"
    )


def _write_template(swift: SwiftFormat, tokenizer: Any) -> str:
    end = swift.assistant[1] if swift.end is None else swift.end
    if swift.adds_special_tokens and tokenizer.encode("a")[-1] == tokenizer.eos_token_id:
        end = ""  # The tokenizer appends it.
    parts = [
        "" if swift.is_chat else LAST_ROUND_ONLY,
        _write_default_system(swift.default_system),
        _write_images(swift.image),
        "{% set has_system = messages[0].role == 'system' %}",
        "{% set system = messages[0].content if has_system else '' %}",
        "{% set turns = messages[1:] if has_system else messages %}",
        _CHECK_MESSAGES,
        "" if swift.is_chat else _KEEP_LAST_ROUND,
        _write_start(swift),
        "{% for m in turns %}{% if m.role == 'user' %}",
        _write_prompt(swift),
        "{% else %}{% set content = m.content %}",
        _write_reasoning_rules(swift),
        f"{{{{ {_quote(swift.assistant[0])} + content }}}}",
        f"{{{{ {_quote(end.replace(EOS, tokenizer.eos_token or ''))} if loop.last ",
        f"and not add_generation_prompt else {_quote(swift.assistant[1])} }}}}",
        "{% endif %}{% endfor %}",
        f"{{{{ {_quote(swift.assistant[0])} if add_generation_prompt }}}}",
    ]
    return "".join(parts)


def _write_images(image: str) -> str:
    """Return the statements that turn each content of several parts into one text."""
    if not image:
        return ""
    return (
        "{% set joined = namespace(messages=[]) %}{% for m in messages %}{% set content %}"
        "{% if m.content is string %}{{ m.content }}{% else %}{% for part in m.content %}"
        f"{{{{ part.text if part.type == 'text' else {_quote(image)} }}}}"
        "{% endfor %}{% endif %}{% endset %}"
        "{% set joined.messages = joined.messages + [dict(m, content=content)] %}"
        "{% endfor %}{% set messages = joined.messages %}"
    )


def _write_start(swift: SwiftFormat) -> str:
    start = f"{{{{ {_quote(swift.start)} }}}}"
    if swift.system is None:
        return start
    before, after = map(_quote, swift.system)
    return f"{start}{{{{ {before} + system + {after} if system else {_quote(swift.no_system)} }}}}"


def _write_prompt(swift: SwiftFormat) -> str:
    before, after = map(_quote, swift.user)
    content = "m.content"
    if swift.system is None:
        content = f"(system + '\\n\\n' if system and loop.first else '') + {content}"
    return f"{{{{ {before} + {content} + {after} }}}}"


def _write_reasoning_rules(swift: SwiftFormat) -> str:
    if swift.reasoning is None:
        return ""
    opening, closing = map(_quote, swift.reasoning)
    is_filled = "true" if swift.fills_history else "loop.last"
    fill = (
        f"{{% if {is_filled} and not content.startswith({opening}) %}}"
        f"{{% set content = {_quote(swift.empty_reasoning)} + content %}}{{% endif %}}"
    )
    remove = (
        f"{{% if not loop.last %}}{{% set content = content.split({closing})[-1].strip() %}}"
        "{% endif %}"
    )
    return fill if swift.keeps_reasoning else fill + remove


def _quote(value: object) -> str:
    """Return a Jinja literal. Special tokens stay readable, because the encoder looks for them."""
    return json.dumps(value, ensure_ascii=False)
