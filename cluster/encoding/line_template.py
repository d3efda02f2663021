"""Encoding for process reward models that score each line of a response."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from cluster.encoding.rendering import TemplatedIds
from cluster.encoding.templates import ChatTemplate
from cluster.errors import InvalidInput, ModelRefused
from cluster.types import Chat, ChatWithTools, TokenIds


class LineTemplate(ChatTemplate):
    """A chat template that tokenizes each line of a response separately.

    The newline after a line is one token that never merges with another, so a process reward model
    can find the end of each line in the response's token ids.
    """

    def __init__(self, tokenizer: Any) -> None:
        """Raise ModelRefused if the tokenizer cannot encode lines separately."""
        super().__init__(tokenizer)
        self._newline = self._tokenize_whole("\n")
        if self._piece_tokenizer is None or len(self._newline) != 1:
            raise ModelRefused(
                "the reward head scores each line of a response (`lines`), which requires a fast "
                "tokenizer that encodes a newline as one token and can tokenize lines separately; "
                "use the tokenizer that the model was trained with"
            )

    def encode_all(
        self, chats: Sequence[Chat | ChatWithTools]
    ) -> list[TemplatedIds | InvalidInput]:
        """Return the ids of each chat, or the reason why it cannot be encoded."""
        return [self._encode_lines(chat) for chat in chats]

    def encode_prefixes(
        self, chat: Chat | ChatWithTools, ids: TokenIds, ends: Sequence[int]
    ) -> None:
        """Return None, because the last turn is tokenized differently from earlier ones."""

    def prompt_len(self, ids: TokenIds) -> int:
        """Return 0 (unknown prompt length), as ids alone do not show where the response starts."""
        return 0

    def _encode_lines(self, chat: Chat | ChatWithTools) -> TemplatedIds | InvalidInput:
        full_chat = chat if isinstance(chat, ChatWithTools) else ChatWithTools(chat)
        prompt = replace(full_chat, messages=full_chat.messages[:-1])
        prompt_text = self._render(prompt, generation_prompt=True)
        text = self._render(full_chat)
        for result in (text, prompt_text):
            if isinstance(result, InvalidInput):
                return result
        assert isinstance(prompt_text, str)
        assert isinstance(text, str)
        assert self._piece_tokenizer is not None
        parts: list[TokenIds] = []
        for ids in self._piece_tokenizer.encode_plain(
            [prompt_text, *text.removeprefix(prompt_text).split("\n")[:-1]]
        ):
            if isinstance(ids, InvalidInput):
                return ids
            parts += [ids, self._newline] if parts else [ids]
        return TemplatedIds(tuple(parts), len(parts[0]))
