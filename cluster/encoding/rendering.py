"""Rendering of a chat with its Jinja template, and helpers for tokenizing rendered chats."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any

from cluster.encoding.bos import BosRemoval, remove_bos
from cluster.encoding.images.inputs import IMAGE_MARK, split_at_marks
from cluster.encoding.template_date import with_fixed_date
from cluster.encoding.template_roles import to_template_roles
from cluster.types import Chat, ChatWithTools, TokenIds


@dataclass(frozen=True, slots=True)
class TemplatedIds:
    """The token ids of a rendered chat, before special tokens such as BOS are added around it.

    Attributes:
        parts: The arrays to concatenate. Chats with the same prompt share the first one.
        prompt_len: The number of ids before the last turn's content. It is None if
            `ChatTemplate.prompt_len` can find it in the ids.
    """

    parts: tuple[TokenIds, ...]
    prompt_len: int | None = None


def render(
    tokenizer: Any,
    chat: Chat | ChatWithTools,
    generation_prompt: bool = False,
    removal: BosRemoval = "leading",
) -> str:
    """Render `chat` to text with the tokenizer's chat template.

    Args:
        tokenizer: The tokenizer with the template.
        chat: The messages, and any tools and template variables.
        generation_prompt: Whether to end with the header of an assistant turn.
        removal: The BOS tokens to remove from the text.
    """
    tools: list[Any] | None = None
    variables: dict[str, Any] = {}
    if isinstance(chat, ChatWithTools):
        tools = list(chat.tools) or None
        variables = dict(chat.template_kwargs)
        chat = chat.messages
    messages = to_template_roles(tokenizer, chat)
    for message in messages:
        content = message.get("content")
        if isinstance(content, str) and IMAGE_MARK in content:
            message["content"] = split_at_marks(content)
    text: str = tokenizer.apply_chat_template(
        messages,
        tools=tools,
        tokenize=False,
        add_generation_prompt=generation_prompt,
        **with_fixed_date(tokenizer, variables, tools),
    )
    return remove_bos(text, tokenizer.bos_token, removal)


def build_prompt_key(chat: Chat | ChatWithTools) -> Hashable:
    """Return a key that is equal for chats that differ only in their last message."""
    if isinstance(chat, ChatWithTools):
        return build_prompt_key(chat.messages), repr((chat.tools, chat.template_kwargs))
    return tuple(
        text
        for m in chat[:-1]
        for text in ((m["role"], m["content"]) if len(m) == 2 else (repr(m),))
    )


def to_chat_with_tools(chat: Chat | ChatWithTools) -> ChatWithTools:
    return chat if isinstance(chat, ChatWithTools) else ChatWithTools(chat)
