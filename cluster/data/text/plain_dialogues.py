"""Parses LLaMA-Factory's templates in plain words: `default`, `alpaca` and `vicuna`.

A response could imitate their role names. It cannot go on after an EOS token, however, and these
templates end each response with one. Only `default` also ends the other turns with it.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from cluster.types import ForeignTemplate, Message

_EOS = r"(?:<\|(?:end|eo|im_end)\w{0,16}\|>|</s>|<eos>|<end_of_turn>|<｜end▁of▁sentence｜>)"
_VICUNA_END = re.compile(rf"{_EOS}(?:USER: |<|\[PAD|\s*+\Z)| ASSISTANT: ?\Z")
"""Matches the end of a response or of a prompt, which ordinary text with role names lacks."""


class _Layout(NamedTuple):
    """The regexes for the text before the first message, before a response, and after one."""

    frame: ForeignTemplate
    start: str
    response: str
    next_user: str


_LAYOUTS = (
    _Layout(
        "transcript",
        rf"(?:System: (.*?){_EOS}\n)?Human: ",
        rf"{_EOS}\nAssistant: ?",
        rf"{_EOS}\nHuman: ",
    ),
    _Layout(
        "alpaca",
        r"(?:Below is an instruction that describes a task\. Write a response that appropriately "
        r"completes the request\.\n\n|(.*?[^\s#]))### Instruction:\n",
        r"\n\n### Response:\n",
        rf"{_EOS}\n\n### Instruction:\n",
    ),
    _Layout(
        "vicuna",
        r"(?:A chat between a curious user [^\n]{0,130}? the user's questions\."
        r"|(.*?[.!?。]))USER: ",
        r" ASSISTANT: ?",
        rf"{_EOS}USER: ",
    ),
)


class Dialogue(NamedTuple):
    """A text up to the policy's turn, and the `rest`, which is None if the text is ambiguous."""

    frame: ForeignTemplate
    messages: list[Message]
    rest: str | None


def parse_dialogue(text: str) -> Dialogue | None:
    """Parse a text without leading padding, or return None if it has none of the layouts."""
    for frame, start, response, next_user in _LAYOUTS:
        if not (re.search(response, text) and (opening := re.match(start, text, re.DOTALL))):
            continue
        if frame == "vicuna" and opening[1] and not _VICUNA_END.search(text, opening.end()):
            continue
        messages = [Message(role="system", content=opening[1])] if opening[1] else []
        for exchange in re.split(next_user, text[opening.end() :]):
            turns = re.split(response, exchange, maxsplit=2)
            if len(turns) != 2:
                return Dialogue(frame, [], None)
            messages.append(Message(role="user", content=turns[0]))
            messages.append(Message(role="assistant", content=turns[1]))
        return Dialogue(frame, messages[:-1], messages[-1]["content"])
    return None
