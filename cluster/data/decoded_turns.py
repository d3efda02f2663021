"""Splits a chat that was decoded without special tokens, where only the role names remain."""

from __future__ import annotations

import re
from itertools import pairwise

from cluster.data.mentions import has_marker
from cluster.data.text.generation import THINK, strip_empty_reasoning
from cluster.types import Message

_ROLE_LINE = re.compile(
    r"(?:\A|\n)(system|user|assistant|model|tool|ipython)\n\n?"
    r"|(?<=[^\w\s/])(system|user|assistant|ipython)\n\n"  # Llama has no line break before a role.
    r"|(user)\n(?=<tool_response>)"  # Nor has Qwen after a call that ends with <|endoftext|>.
)
_LLAMA_ROLE_LINE = re.compile(rf"{_ROLE_LINE.pattern}|(?<! )(user|assistant|ipython)\n\n")
"""Also matches a role directly after a word, which could be the end of that word."""
_LLAMA_OPENING = re.compile(r"(?:\A|\S|(?:user|ipython)\n\n)assistant\n\n")
"""The start of the policy's turn directly after a reply, which may be empty."""
_LLAMA_REPLY = re.compile(r"(?s:\A(?>.*?(?:user|ipython)\n\n)(?:.*\S)?)assistant\n\n")
"""A whole reply, from its role name to the policy's next turn."""
_LLAMA_BORDER = re.compile(rf"(?:user|ipython)\n\n|{_LLAMA_OPENING.pattern}")
"""Either end of a reply."""
_OTHER_OPENING = re.compile(r"\n(?:assistant|model)\n")
_ROLE_NAMES = {"model": "assistant", "ipython": "tool"}
_RESULT_START = "<tool_response>"
_RESULT_END = "</tool_response>"
_BETWEEN_RESULTS = re.compile(rf"{_RESULT_END}\s*{_RESULT_START}")
_TAGGED_REPLY = re.compile(rf"\n?user\n(?={_RESULT_START})|(?<={_RESULT_END})\nassistant\n")
_INNER_REPLY = re.compile(
    rf"(?s)user\n{_RESULT_START}|\A(?>.*?\nuser\n).*\nassistant\n|{_LLAMA_REPLY.pattern}"
)
"""A reply within a reply. The policy may have opened the outer one, to hide its text there."""
_RESULT_MARKUP = re.compile(f"{_RESULT_START}|{_RESULT_END}| to=assistant")
_RESULT_ROLE = re.compile(r"\n(?:tool|observation)\n|ipython\n\n")
_ROLE_AFTER_CALL = re.compile(rf"[}}\])>`]\s*(?:{_RESULT_ROLE.pattern})|\w[.!?]?ipython\n\n")


def split_decoded_rollout(text: str, n_turns: int) -> list[Message]:
    """Split the text after a prompt into `n_turns` turns, or fewer if it was truncated.

    Returns:
        The messages, or none if a message imitates turns or the template leaves no role names.
    """
    rollout = f"assistant\n{text}"
    is_llama = bool(_LLAMA_OPENING.search(text))
    may_be_llama = is_llama or not _OTHER_OPENING.search(text)
    role_line = _LLAMA_ROLE_LINE if may_be_llama else _ROLE_LINE
    turns = _remove_prefills(_split(rollout, role_line), n_turns)
    if _count_turns(turns) != n_turns:
        turns = _remove_prefills(_split(rollout, _ROLE_LINE), n_turns)
    n_found = _count_turns(turns)
    tagged = _remove_prefills(_split_at_tagged_results(text), n_turns)
    is_imitated = n_found > n_turns + 1
    if len(tagged) == n_turns and not is_imitated and _has_only_results(tagged[1::2]):
        turns = tagged
    elif not 1 < n_found <= n_turns or (is_llama and _has_missed_turn(turns)):
        return []
    if any(_INNER_REPLY.search(turn["content"]) for turn in turns if turn["role"] == "user"):
        return []
    return [message for turn in turns for message in _extract_tool_results(turn)]


def _has_missed_turn(turns: list[Message]) -> bool:
    """Return whether one of Llama's turns starts inside a message other than a tool's result."""
    signs = {"system": _LLAMA_BORDER, "user": _LLAMA_BORDER, "assistant": _LLAMA_REPLY}
    messages = (message for turn in turns for message in _extract_tool_results(turn))
    return any(signs[m["role"]].search(m["content"]) for m in messages if m["role"] in signs)


def _remove_prefills(turns: list[Message], n_turns: int) -> list[Message]:
    """Remove what the template writes after each reply, to open the policy's next turn."""
    kept = turns[:1]
    for turn in turns[1:]:
        if turn["role"] == "assistant":
            turn = Message(role="assistant", content=strip_empty_reasoning(turn["content"]))
        kept.append(turn)
    ends_with_reply = n_turns % 2 == 0
    is_open = kept[-1]["role"] == "assistant" and kept[-1]["content"].strip() in ("", THINK)
    return kept[:-1] if ends_with_reply and is_open and len(kept) > n_turns else kept


def _count_turns(turns: list[Message]) -> int:
    """Return the number of a rollout's turns as verl counts them, or 0 unless they alternate."""
    # Llama writes one turn per tool result, where verl counts one for all parallel calls.
    counted = turns[:1]
    for before, turn in pairwise(turns):
        if not before["role"] == turn["role"] == "tool":
            counted.append(turn)
    ended = counted if len(counted) % 2 else [*counted, turns[0]]
    return len(counted) if _roles_alternate(ended) else 0


def _has_only_results(replies: list[Message]) -> bool:
    return all(_extract_tool_results(reply)[0]["role"] == "tool" for reply in replies)


def split_decoded_prompt(text: str) -> list[Message]:
    """Return a prompt's turns, up to the assistant's open one, or none if they do not alternate."""
    if text.startswith(("system\n\n", "user\n\n")) and text.endswith("assistant\n\n"):
        turns = _split(text, _LLAMA_ROLE_LINE)
        if _get_opening_role(turns) == "user":
            return turns
    turns = _split(text, _ROLE_LINE)
    return turns if _get_opening_role(turns) else []


def _get_opening_role(turns: list[Message]) -> str | None:
    """Return the first role after any system message, or None if the turns do not alternate."""
    dialogue = turns[1:] if turns and turns[0]["role"] == "system" else turns
    return dialogue[0]["role"] if len(dialogue) >= 2 and _roles_alternate(dialogue) else None


def _split(text: str, role_line: re.Pattern[str]) -> list[Message]:
    """Return one message per turn, or none if the text does not start with a role name.

    A role name in a message looks like the start of a turn, so callers must check the result. A
    tool result between `<tool_response>` tags is not split.
    """
    turns: list[Message] = []
    role = role_line.search(text)
    if role is None or text[: role.start()].strip():
        return []
    while role is not None:
        name = "".join(role.groups(""))
        start = role.end()
        following = role_line.search(text, _skip_results(text, start) if name == "user" else start)
        content = text[start : following.start() if following else len(text)]
        turns.append(Message(role=_ROLE_NAMES.get(name, name), content=content))
        role = following
    return turns


def _split_at_tagged_results(text: str) -> list[Message]:
    """Split a rollout only around `<tool_response>` tags, so that other role names stay text."""
    return [
        Message(role="user" if i % 2 else "assistant", content=content)
        for i, content in enumerate(_TAGGED_REPLY.split(text))
    ]


def may_have_results(text: str) -> bool:
    """Return whether a response has what a tool's result leaves without its special tokens.

    A role's name is also an ordinary word, so it counts only after a call or before another turn.
    """
    if has_marker(text, _RESULT_MARKUP):
        return True
    role = _RESULT_ROLE.search(text)
    if role is None:
        return False
    return "assistant\n" in text[role.end() :] or bool(_ROLE_AFTER_CALL.search(text))


def _skip_results(text: str, position: int) -> int:
    """Return the position after the tagged tool results that start at `position`, if any."""
    if not text.startswith(_RESULT_START, position):
        return position
    while (end := text.find(_RESULT_END, position)) >= 0:
        following = _BETWEEN_RESULTS.match(text, end)
        if following is None:
            return end
        position = following.end()
    return len(text)


def _roles_alternate(turns: list[Message]) -> bool:
    """Return whether the last turn, and every second one before it, is the assistant's."""
    return all((turn["role"] == "assistant") == (i % 2 == 0) for i, turn in enumerate(turns[::-1]))


def _extract_tool_results(turn: Message) -> list[Message]:
    """Convert a user message that holds only `<tool_response>` tags to one tool message per tag.

    Any other message is returned unchanged, in a list.
    """
    match = re.fullmatch(r"(?s)<tool_response>(.*)</tool_response>", turn["content"].strip())
    if turn["role"] != "user" or match is None:
        return [turn]
    return [Message(role="tool", content=text.strip()) for text in _BETWEEN_RESULTS.split(match[1])]
