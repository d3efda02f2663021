"""A sample: one conversation as the caller sent it, and how it was read.

`Sample.of` is the only code that tests the form of a `Conversation`, and `Converter.read` is the
only code that turns a pair or a text into messages. The model, rules, judges, statistics, grouping
and per-turn rewards all use that one reading.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import numpy as np

from cluster.types import ChatWithTools, Conversation, JoinedPair, Message, TokenIds

Form = Literal["messages", "pair", "text", "ids"]
ToolUse = Literal["", "parsed", "unread"]
Checked = list[Message] | ChatWithTools | str | TokenIds
"""A validated conversation: messages, messages with tools, templated text or token ids."""


class Reading(NamedTuple):
    """What a sample means.

    Attributes:
        chat: Messages, unless the input is token ids or a text that no template explains.
        template: The template that the messages were read from, or "" if it is the reward model's
            or the input was not text.
        tools: `parsed` if tool definitions or calls were read from text, and `unread` if some are
            still text because the policy's template is unknown.
        verbatim: The text that the reward model scores in place of `chat`, because it is in the
            model's own template already.
        has_prefill: Whether the input was a pair whose untemplated prompt ends with `<think>`.
    """

    chat: Checked
    template: str = ""
    tools: ToolUse = ""
    verbatim: str | None = None
    has_prefill: bool = False

    @property
    def messages(self) -> Sequence[Message]:
        """The messages of `chat`, or none if it is text or token ids."""
        if isinstance(self.chat, ChatWithTools):
            return self.chat.messages
        return self.chat if isinstance(self.chat, list) else ()

    def to_conversation(self) -> Conversation:
        """Return an input that a service reads in the same way without knowing the policy."""
        if not self.has_prefill or "reasoning_content" in self.messages[-1]:
            return self.chat
        # In a message, the tag would be the user's text.
        pair: Any = tuple(message["content"] for message in self.messages)
        return replace(self.chat, messages=pair) if isinstance(self.chat, ChatWithTools) else pair


@dataclass(slots=True, eq=False)
class Sample:
    """An unvalidated conversation whose form is known.

    Attributes:
        conversation: The caller's object.
        form: The form of `body`.
        body: The messages, the (prompt, response) pair, the text or the token ids.
        options: The `ChatWithTools` that held the body, for its tools and template variables.
        per_turn: Whether a reward is needed after each assistant turn.
        size: The characters and values to encode, once `Admission` has measured them.
        reading: The result of the last `Converter.read`, or None if that failed.
        read_by: That converter.
        encoded: The encoder, the adapter and the resulting token ids, if they are kept for a retry.
        media: None unless `Admission` has found media, which the conversation then names by digest.
            It maps the digests of the images that were sent to their data URIs.
    """

    conversation: Any
    form: Form
    body: Any
    options: ChatWithTools | None = None
    per_turn: bool = False
    size: int = 0
    reading: Reading | None = None
    read_by: object = None
    encoded: tuple[object, str, Any] | None = None
    media: Mapping[str, str] | None = None

    @classmethod
    def of(cls, conversation: Any, per_turn: bool = False) -> Sample:
        """Return the sample for a conversation. Whatever has no other form counts as messages."""
        if isinstance(conversation, Sample):
            return conversation
        options = conversation if isinstance(conversation, ChatWithTools) else None
        body = unpack_array(options.messages if options else unpack_tensor(conversation))
        form: Form = "pair" if is_pair(body) else "messages"
        if options is None and isinstance(body, str):
            form = "text"
        elif options is None and _looks_like_ids(body):
            form = "ids"
        return cls(conversation, form, body, options, per_turn)

    @property
    def has_text(self) -> bool:
        """Whether the reading depends on the templates that the converter knows."""
        return self.form in ("pair", "text")

    @property
    def text_prompt(self) -> str | None:
        """The prompt of a pair, if it is a string."""
        return self.body[0] if self.form == "pair" and isinstance(self.body[0], str) else None

    @property
    def is_joined(self) -> bool:
        """Whether this is a pair that the trainer sent as one text."""
        return isinstance(self.conversation, JoinedPair)

    def for_another_model(self) -> Sample:
        """Return an unread copy that asks for one reward."""
        return Sample(
            self.conversation, self.form, self.body, self.options, size=self.size, media=self.media
        )


def with_tools(conversation: Any, tools: Any, template_kwargs: Any) -> Conversation:
    """Wrap messages or a pair in `ChatWithTools` if there are tools or chat template variables.

    Templated text and token ids are returned unchanged, because they have already been rendered.
    """
    if not (tools or template_kwargs) or Sample.of(conversation).form in ("text", "ids"):
        return conversation  # type: ignore[no-any-return]
    return ChatWithTools(conversation, tools or (), template_kwargs or {})


def is_pair(value: Any) -> bool:
    """Return whether `value` is a (prompt, response) tuple rather than a tuple of messages."""
    return isinstance(value, tuple) and len(value) == 2 and not isinstance(value[1], Mapping)


def is_tensor(value: Any) -> bool:
    """Return whether `value` is a torch tensor, without importing torch."""
    return isinstance(value, getattr(sys.modules.get("torch"), "Tensor", ()))


def unpack_tensor(value: Any) -> Any:
    """Convert a tensor on any device to an array, which a process without torch can read."""
    if not is_tensor(value):
        return value
    try:
        return np.array(value.tolist())
    except RuntimeError:  # It is sparse or has no data, which only its own sample should pay for.
        return value


def unpack_array(value: Any) -> Any:
    """Convert an object array, which is how pandas reads a list from Parquet, to a list."""
    return value.tolist() if isinstance(value, np.ndarray) and value.dtype == object else value


def _looks_like_ids(value: Any) -> bool:
    """Return whether `value` is an array, or a list that starts with a number."""
    if isinstance(value, list | tuple):
        return bool(value) and isinstance(value[0], int | float | np.number)
    return isinstance(value, np.ndarray)
