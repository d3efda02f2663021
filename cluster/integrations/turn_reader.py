"""Reads a policy's turn with the start that its chat template wrote, such as `<think>`.

Most trainers pass the prompt as messages, so the hook renders it again to find that start.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import product
from typing import Any, NamedTuple

from cluster.data.converter import Converter
from cluster.data.header_replies import get_header_reader
from cluster.data.results import catch_invalid
from cluster.data.text.generation import continue_turn
from cluster.data.text.reasoning import REASONING_TAGS
from cluster.errors import ConfigError
from cluster.integrations.policy_tokens import PolicyTokens
from cluster.types import ChatWithTools, Message

_REASONING_WORD = re.compile("(?i)think|reasoning")
_REASONING_OFF = {"enable_thinking": False, "thinking": False, "reasoning_effort": "none"}
_QUOTED_WORD = re.compile(r"""['"](\w{2,16})['"]""")
_QUESTION = [{"role": "user", "content": "Hi"}]
_CALL = {"id": "a" * 9, "type": "function", "function": {"name": "f", "arguments": {}}}
_TOOL_USE = [
    *_QUESTION,
    {"role": "assistant", "content": "", "tool_calls": [_CALL]},
    {"role": "tool", "content": "1", "name": "f", "tool_call_id": _CALL["id"]},
]


class TurnStart(NamedTuple):
    """How a prompt begins the policy's turn.

    Attributes:
        converter: A converter with the policy.
        prefill: The text that follows the turn's header.
        space: The space that decoding puts after the header, or "".
    """

    converter: Converter
    prefill: str
    space: str

    @classmethod
    def find(cls, converter: Converter, seen: str) -> TurnStart:
        """Return the start in `seen`, a templated prompt."""
        assert converter.policy is not None
        parsed = catch_invalid(converter.read_prompt, seen)
        if isinstance(parsed, tuple):
            prefill = parsed[1]
        else:
            prefill = get_header_reader(converter.policy).find_prefill(seen)
        return cls(converter, prefill, " " * converter.opens_with_space(seen))

    def complete(self, written: str) -> Message:
        """Return the turn in which the policy has then written this text.

        Raises:
            InvalidInput: Nothing marks where the answer starts, which is the sample's fault.
        """
        assert self.converter.policy is not None
        text = continue_turn(self.prefill, written.removeprefix(self.space))
        return self.converter.policy.read_response(ChatWithTools([]), text)


class TurnReader:
    """Reads the turns of one call.

    Args:
        policy: The policy's tokenizer.
        variables: The trainer's `chat_template_kwargs`, or None if they are unknown.
        remedy: How the user passes them.
    """

    def __init__(
        self, policy: PolicyTokens, variables: Mapping[str, Any] | None, remedy: str
    ) -> None:
        self.policy = policy
        self._variables = variables
        self._remedy = remedy
        self._starts: dict[str, TurnStart] = {}

    def check(self, prompt: Sequence[Any]) -> None:
        """Raise ConfigError if an unknown variable decides whether `prompt` opens the reasoning."""
        if self._variables is not None:
            return
        follows_tool = bool(prompt) and prompt[-1].get("role") == "tool"
        if switch := _find_switch(self.policy, follows_tool):
            raise ConfigError(
                f"the variable `{switch}` decides whether the policy's chat template opens the "
                f"reasoning, and the trainer does not pass its value; {self._remedy}"
            )

    def find_removed_tag(self) -> str | None:
        """Return the special token that ends the reasoning, unless a variable turns that off."""
        variables = self._variables or {}
        is_off = any(variables.get(name) == value for name, value in _REASONING_OFF.items())
        return None if is_off else _find_special_closing(self.policy)

    def find_start(self, history: Sequence[Any]) -> TurnStart:
        """Return how the template begins the turn after the messages `history`."""
        key = repr(history)
        if key not in self._starts:
            seen = _render(self.policy, history, self._variables or {})
            self._starts[key] = TurnStart.find(self.policy.converter, seen)
        return self._starts[key]

    def read(self, history: Sequence[Any], written: str) -> Message:
        """Return the turn that the policy has written after the messages `history`."""
        return self.find_start(history).complete(written)


def _render(policy: PolicyTokens, history: Sequence[Any], variables: Mapping[str, Any]) -> str:
    """Return a text that ends like the prompt, or "" if the policy has no usable template."""
    # Some messages render only with the trainer's processor or tools.
    for messages in (list(history), _QUESTION):
        with suppress(Exception):  # A template may raise any exception.
            options = {**variables, "add_generation_prompt": True, "tokenize": False}
            return str(policy.tokenizer.apply_chat_template(messages, **options))
    return ""


@lru_cache(maxsize=4)
def _find_special_closing(policy: PolicyTokens) -> str | None:
    added = policy.tokenizer.added_tokens_decoder.values()
    special = {token.content for token in added if token.special}
    template = str(policy.tokenizer.chat_template)
    closings = (tags.closing for tags in REASONING_TAGS)
    return next((tag for tag in closings if tag in special and tag in template), None)


@lru_cache(maxsize=8)
def _find_switch(policy: PolicyTokens, follows_tool: bool) -> str | None:
    """Return a variable that changes how a response is read, by trying the template's own words."""
    from jinja2 import Environment

    from cluster.encoding.template_roles import list_template_sources

    source = "".join(list_template_sources(policy.tokenizer))
    names = {text for _, kind, text in Environment().lex(source) if kind == "name"}
    values = [True, False, *{*_QUOTED_WORD.findall(source)}]
    history = _TOOL_USE if follows_tool else _QUESTION

    @lru_cache
    def read_answer(seen: str) -> Message:
        return TurnStart.find(policy.converter, seen).complete("Yes.")

    usual = read_answer(_render(policy, history, {}))
    for name, value in product(sorted(filter(_REASONING_WORD.search, names)), values):
        seen = _render(policy, history, {name: value})
        if seen and read_answer(seen) != usual:
            return str(name)
    return None
