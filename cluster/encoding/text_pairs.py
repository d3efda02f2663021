"""Tokenization for encoder models such as BERT: one text, or a pair of prompt and response."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np

from cluster.encoding.template_roles import list_template_sources
from cluster.encoding.templates import ChatTemplate
from cluster.encoding.tokenizer import find_added_ids
from cluster.errors import InvalidInput
from cluster.types import Chat, ChatWithTools, TokenIds

TURN_SEPARATOR = "\n\n"


class TextPairs:
    """Tokenizes conversations for an encoder model.

    Special tokens stay plain text, except in a text that has the chat template's markers.

    Args:
        tokenizer: The model's tokenizer. If it has a chat template, a chat becomes one text.
        enclose_template: Whether to add the tokenizer's special tokens around a rendered template.
    """

    def __init__(self, tokenizer: Any, enclose_template: bool) -> None:
        self.template = ChatTemplate(tokenizer, removal="none") if tokenizer.chat_template else None
        self._enclose_template = enclose_template
        self._tokenizer = copy.deepcopy(tokenizer)
        self._tokenizer.split_special_tokens = True
        self._special_ids = sorted(set(tokenizer.all_special_ids) - {tokenizer.unk_token_id})
        self._prefix, self._suffix = find_added_ids(self._tokenizer)
        self._plain_tokenizer = tokenizer
        source = "\n".join(list_template_sources(tokenizer))
        self._markers = [token for token in tokenizer.get_added_vocab() if token in source]

    def encode(self, conversation: str | Chat | ChatWithTools) -> TokenIds:
        """Return the token ids of a text or a chat. Raises InvalidInput if it cannot be encoded."""
        if isinstance(conversation, str):
            if not any(marker in conversation for marker in self._markers):
                return self._tokenize([conversation])
            ids = self._plain_tokenizer(conversation, add_special_tokens=False)["input_ids"]
        elif self.template is None:
            return self._tokenize(_split_prompt_and_response(conversation))
        else:
            (templated,) = self.template.encode_all([conversation])
            if isinstance(templated, InvalidInput):
                raise templated
            ids = np.concatenate(templated.parts).tolist()
        if self._enclose_template and ids[: len(self._prefix)] != self._prefix:
            ids = [*self._prefix, *ids, *self._suffix]
        return np.array(ids, np.int32)

    def truncate(self, ids: TokenIds, max_tokens: int) -> TokenIds:
        """Drop the earliest text tokens, and keep the special tokens that structure the input."""
        text_positions = np.flatnonzero(~np.isin(ids, self._special_ids))[:-1]
        return np.delete(ids, text_positions[: len(ids) - max_tokens])

    def _tokenize(self, texts: Sequence[str]) -> TokenIds:
        encoded = self._tokenizer(*texts, return_special_tokens_mask=True, verbose=False)
        ids = np.array(encoded["input_ids"], np.int32)
        if np.isin(ids, self._special_ids).sum() > sum(encoded["special_tokens_mask"]):
            is_in_response = any(t in texts[-1] for t in self._tokenizer.all_special_tokens)
            raise InvalidInput(
                "the text contains a special token that this model's tokenizer cannot treat as "
                "plain text; remove the token, or send token ids"
            ).blame_sample(is_in_response)
        return ids


def _split_prompt_and_response(chat: Chat | ChatWithTools) -> list[str]:
    """Return [prompt, response], where the prompt joins all earlier messages, or [response]."""
    if isinstance(chat, ChatWithTools) or any(message.get("tool_calls") for message in chat):
        raise InvalidInput(
            "this encoder model has no chat template, so the reward would ignore the tools, tool "
            "calls or template variables; remove them, or set engine.chat_template"
        )
    *prompt, response = (message["content"] for message in chat)
    return [TURN_SEPARATOR.join(prompt), response] if prompt else [response]


def resolve_encoder_max_tokens(model_config: Any, max_tokens: int | None) -> int:
    """Return an encoder model's maximum input length, or `max_tokens` if that is lower.

    A model with relative positions (DeBERTa-v3) has no fixed limit, and accepts any `max_tokens`.
    """
    if max_tokens and not getattr(model_config, "position_biased_input", True):
        return max_tokens
    limit = int(model_config.max_position_embeddings)
    if "roberta" in model_config.model_type:  # RoBERTa's positions start after the padding id.
        limit -= model_config.pad_token_id + 1
    return min(limit, max_tokens or limit)


def find_segment_separator(tokenizer: Any) -> int | None:
    """Return the token after which the token type id is 1, or None if all type ids are 0."""
    pair = tokenizer("a", "b")
    if tokenizer.chat_template or 1 not in pair.get("token_type_ids", ()):
        return None
    return int(pair["input_ids"][pair["token_type_ids"].index(1) - 1])
