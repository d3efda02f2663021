"""Encoding of chats with a tokenizer's chat template, to the same ids as in Transformers.

A marker is a special token that structures a chat, such as `<|im_start|>` (see `markers`). If test
chats show that rendered text can be tokenized piece by piece between its markers, then a marker
inside a message stays plain text, and a prompt that several chats share is tokenized once.
Otherwise the whole text is tokenized, and a message that contains a marker is rejected. The markers
around reasoning and tool calls in a response are the model's own output, so they are tokenized as
in Transformers.

The prompt ends after the response's header (`<|im_start|>assistant\\n`), which is located by its
marker. If the header has no marker (Mistral, Llama-2), the prompt ends where the chat's ids diverge
from those of the prompt rendered with its generation prompt.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, TypeGuard

import numpy as np

from cluster.data.common_prefix import count_common_prefix
from cluster.data.judge_input import JudgeInput
from cluster.data.text.learning import DATE_VARIABLE
from cluster.encoding.bos import BosRemoval, remove_bos
from cluster.encoding.completeness import Completeness
from cluster.encoding.judge_inputs import render_input
from cluster.encoding.llama3_frame import Llama3Frame, generate_probe_chats
from cluster.encoding.markers import Markers, PiecewiseTokenizer
from cluster.encoding.prefixes import (
    find_common_text_prefix,
    splice_prefixes,
    tokenize_splices,
)
from cluster.encoding.rendering import (
    TemplatedIds,
    build_prompt_key,
    render,
    to_chat_with_tools,
)
from cluster.encoding.swift_template import LAST_ROUND_ONLY
from cluster.encoding.template_date import DATE_FUNCTION
from cluster.encoding.template_roles import list_template_sources
from cluster.encoding.tool_calls import iter_argument_forms
from cluster.errors import InvalidInput
from cluster.types import Chat, ChatWithTools, Message, TokenIds

PROBES: list[list[Message]] = [
    [
        {"role": "system", "content": "Be terse. "},
        {"role": "user", "content": "  你好 🙂\n\nHow is 12*3?"},
        {"role": "assistant", "content": "36.\n"},
    ],
    [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": ""}],
    [
        {"role": "user", "content": "\n\tHi  there"},
        {"role": "assistant", "content": "\n\nYes:\n```py\n x = 1\n```\n"},
        {"role": "user", "content": "- a\n- b "},
        {"role": "assistant", "content": " ça va ?"},
    ],
]
"""Test chats whose messages start and end with varied whitespace and characters. They reveal tokens
that merge across the boundary between a message and the template's text."""

_CALL = {"id": "abcdef123", "type": "function", "function": {"name": "f", "arguments": {"x": "y"}}}
_TOOL_CALL_PROBES: list[Any] = [
    [{"role": "user", "content": "Hi"}, {"role": "assistant", "tool_calls": [_CALL], **fields}]
    for fields in ({"content": "", "reasoning_content": "Hm."}, {"content": None})
]
"""Test chats with reasoning and a tool call. Some templates render a call only if the message has
no content."""


@dataclass(frozen=True, slots=True)
class _Prefix:
    """The rendered start of a prompt that several chats share, which is tokenized once.

    Attributes:
        text: A chat can reuse `ids` only if it starts with this text. It is slightly longer than
            the text that `ids` covers, because the next characters could change how the end of that
            text is tokenized.
        ids: The token ids of the shared start.
        length: The index of the character at which tokenization resumes for each chat.
    """

    text: str
    ids: TokenIds
    length: int = 0


class ChatTemplate:
    """Encodes chats with a tokenizer's chat template, whose structure it infers from test chats.

    Args:
        tokenizer: The tokenizer with the template.
        response_tokens: Special tokens that a response may contain although the template does not
            write them, such as a process reward model's step token.
        removal: Which BOS tokens to remove from the rendered text: "none", "leading" or "all".
    """

    def __init__(
        self, tokenizer: Any, response_tokens: Sequence[str] = (), removal: BosRemoval = "leading"
    ) -> None:
        self._removal = removal
        self._tokenizer = tokenizer
        self._llama3: Llama3Frame | None = None
        self._sources = list_template_sources(tokenizer)
        self._is_last_round_only = LAST_ROUND_ONLY in self._sources[0]
        plain_texts = [*self._render_all(PROBES), *self._render_all(PROBES, generation_prompt=True)]
        tool_call_texts = self._render_all(_TOOL_CALL_PROBES)
        self._markers = Markers(
            tokenizer, [*self._sources, *plain_texts, *tool_call_texts, *response_tokens]
        )
        self._markers.detect_response_markers(
            "".join(self._render_all(PROBES)), "".join([*tool_call_texts, *response_tokens])
        )
        self._piece_tokenizer = self._build_piece_tokenizer([*plain_texts, *tool_call_texts])
        self._header_ids = self._find_header_ids()
        self._llama3 = self._build_llama3_fast_path()

    def accelerate(self) -> bool:
        """See `ChatEncoder.accelerate`."""
        return self._piece_tokenizer is not None and self._piece_tokenizer.accelerate()

    def encode_all(
        self, chats: Sequence[Chat | ChatWithTools]
    ) -> list[TemplatedIds | InvalidInput]:
        """Return the ids or the error of each chat. A shared prompt is encoded once."""
        results: dict[int, TemplatedIds | InvalidInput] = {}
        if self._llama3 is not None:
            plain = {i: chat for i, chat in enumerate(chats) if _is_plain(chat)}
            encoded = self._llama3.encode_all(list(plain.values()))
            results = dict(zip(plain, encoded, strict=True))
        groups: dict[Hashable, list[int]] = {}
        for index, chat in enumerate(chats):
            if index not in results:
                groups.setdefault(build_prompt_key(chat), []).append(index)
        for group in groups.values():
            encoded = self._encode_group([to_chat_with_tools(chats[i]) for i in group])
            results.update(zip(group, encoded, strict=True))
        return [results[i] for i in range(len(chats))]

    def encode_prefixes(
        self, chat: Chat | ChatWithTools, ids: TokenIds, ends: Sequence[int]
    ) -> list[TemplatedIds] | None:
        """Return the ids of the chat's first `end` messages for each of `ends`, given its `ids`.

        The result is None if the prefixes have to be encoded separately.
        """
        if self._llama3 is not None and _is_plain(chat):
            return self._llama3.cut(ids, ends)
        if self._is_last_round_only:
            return None
        chat = to_chat_with_tools(chat)
        text = self._render(chat)
        if not self._piece_tokenizer or isinstance(text, InvalidInput) or self._locate_marker(chat):
            return None
        with_prompts = self._header_ids is None
        splices = splice_prefixes(self._render, chat, text, ends, with_prompts)
        found = splices and tokenize_splices(
            self._piece_tokenizer, self._markers, text, ids, splices
        )
        if not found:
            return None
        if not with_prompts:
            return [TemplatedIds((prefix,)) for prefix in found]
        pairs = zip(found[::2], found[1::2], strict=True)
        return [_set_prompt_len(TemplatedIds((prefix,)), prompt) for prefix, prompt in pairs]

    def render_judge_input(self, judge_input: JudgeInput) -> str:
        """Return the text of a hosted judge's input, for `tokenize_judge_text`.

        Raises:
            InvalidInput: The template rejects the input.
        """
        text = render_input(judge_input, self._markers, self._render, "\n".join(self._sources))
        if isinstance(text, InvalidInput):
            raise text
        return text

    def tokenize_judge_text(self, text: str) -> TokenIds:
        """Return the ids of a rendered input of a hosted judge. Raises InvalidInput."""
        restore = self._markers.restore
        if self._piece_tokenizer is None and restore(text) != text:
            raise InvalidInput(
                "the conversation contains a special token, which the judge's tokenizer cannot "
                "treat as plain text; remove the token"
            ).blame_sample()
        if self._piece_tokenizer is None:
            return self._tokenize_whole(text)
        [ids] = self._piece_tokenizer.encode([text], transform=restore)
        if isinstance(ids, InvalidInput):
            raise ids
        return ids

    def build_completeness(self, is_chosen: bool) -> Completeness:
        """Return the adapter through which a chat must pass before `encode_all`."""
        return Completeness(
            self._render, "\n".join(self._sources), is_chosen or self._is_last_round_only
        )

    def prompt_len(self, ids: TokenIds) -> int:
        """Return the index in `ids` just after the last turn's role header, or 0 if not found."""
        if self._llama3 is not None:
            return self._llama3.prompt_len(ids)
        if self._header_ids is None:
            return 0
        header_starts = np.flatnonzero(ids == self._header_ids[0])
        if not len(header_starts):
            return 0
        start = int(header_starts[-1])
        split = start + count_common_prefix(ids[start:], self._header_ids)
        return split if split < len(ids) else 0

    def _encode_group(self, chats: Sequence[ChatWithTools]) -> list[TemplatedIds | InvalidInput]:
        """Encode chats that share their prompt, holding one rendered text at a time."""
        prompt = replace(chats[0], messages=chats[0].messages[:-1])
        prompt_text = self._render(prompt, generation_prompt=True) if prompt.messages else ""
        marker_location = self._locate_marker(prompt)
        prefix = _Prefix("", np.zeros(0, np.int32))
        if not marker_location and not isinstance(prompt_text, InvalidInput):
            if self._is_last_round_only:
                prefix = _Prefix(prompt_text, self._tokenize_whole(prompt_text), len(prompt_text))
            elif len(chats) > 1:
                prefix = self._encode_shared_prefix(prompt_text, self._render(chats[0]))
        prompt_ids = None
        if (
            self._header_ids is None
            and prompt.messages
            and not isinstance(prompt_text, InvalidInput)
        ):
            prompt_ids = self._encode([prompt_text])[0]
        results: list[TemplatedIds | InvalidInput] = []
        for chat in chats:
            result = self._encode_chat(
                chat,
                prefix,
                marker_location
                or self._locate_marker_in_message(chat.messages[-1], len(chat.messages) - 1),
            )
            if prompt_ids is not None and not isinstance(result, InvalidInput):
                result = _set_prompt_len(result, prompt_ids)
            results.append(result)
        return results

    def _encode_chat(
        self, chat: ChatWithTools, prefix: _Prefix, marker_location: str | None
    ) -> TemplatedIds | InvalidInput:
        text = self._render(chat)
        if isinstance(text, InvalidInput):
            return text
        if marker_location:
            return self._encode_with_escaped_markers(chat, text, marker_location)
        if not text.startswith(prefix.text):
            prefix = _Prefix("", prefix.ids[:0])
        ids = self._encode([text[prefix.length :]])[0]
        return ids if isinstance(ids, InvalidInput) else TemplatedIds((prefix.ids, ids))

    def _encode_shared_prefix(self, prompt_text: str, text: str | InvalidInput) -> _Prefix:
        """Tokenize the start of a prompt once, for all chats that share the prompt.

        The shared part ends where splitting the text cannot change its ids: before the prompt's
        last special token, or at a later space that no token spans.

        Args:
            prompt_text: The rendered prompt.
            text: One of the rendered chats.
        """
        empty = _Prefix("", np.zeros(0, np.int32))
        if self._piece_tokenizer is None or isinstance(text, InvalidInput):
            return empty
        prompt_text = find_common_text_prefix(prompt_text, text)
        space = self._piece_tokenizer.find_last_split(prompt_text)
        cut, skip = max(
            (self._markers.find_last(prompt_text), 0), (space, self._piece_tokenizer.prefix_len)
        )
        ids = self._encode([prompt_text[:cut]])[0]
        if not cut or isinstance(ids, InvalidInput):
            return empty
        return _Prefix(prompt_text[: cut + 2], ids, cut + skip)

    def _encode_with_escaped_markers(
        self, chat: ChatWithTools, text: str, location: str
    ) -> TemplatedIds | InvalidInput:
        """Encode a chat whose messages contain special tokens, keeping those as plain text.

        The chat is rendered with a placeholder for each such token. Some templates search messages
        for a token such as `<tool_response>`, and so render differently with placeholders. The chat
        is then ambiguous and is rejected.

        Args:
            chat: The chat.
            text: The chat, rendered without placeholders.
            location: Where the first such token is, for the error message.
        """
        rejection = InvalidInput(
            f"{location}, which this model's chat template cannot treat as plain text; remove the "
            "token from the conversation, or tokenize the conversation yourself and send token ids"
        ).blame_sample(
            any(
                self._locate_marker_in_message(m, 0)
                for m in chat.messages
                if m["role"] == "assistant"
            )
        )
        if self._piece_tokenizer is None:
            return rejection
        hide = self._markers.hide
        restore = self._markers.restore
        text_with_placeholders = self._render(
            ChatWithTools(
                [hide(m, m["role"]) for m in chat.messages],
                hide(chat.tools),
                hide(chat.template_kwargs),
            )
        )
        if (
            isinstance(text_with_placeholders, InvalidInput)
            or self._strip_bos(restore(text_with_placeholders)) != text
        ):
            return rejection
        ids = self._piece_tokenizer.encode([text_with_placeholders], transform=restore)[0]
        return ids if isinstance(ids, InvalidInput) else TemplatedIds((ids,))

    def _strip_bos(self, text: str) -> str:
        """Remove every BOS from `text` if `_render` does so too, to make the texts comparable."""
        return (
            remove_bos(text, self._tokenizer.bos_token, "all") if self._removal == "all" else text
        )

    def _locate_marker(self, chat: ChatWithTools) -> str | None:
        """Say where the chat contains a special token that must stay plain text, or return None.

        The result is a phrase for an error message. Tools and template variables are searched too.
        """
        for name, value in (("tools", chat.tools), ("template_kwargs", chat.template_kwargs)):
            marker = self._markers.find_forbidden(value) if value else None
            if marker:
                return f"`{name}` contains the special token {marker!r}"
        for index, message in enumerate(chat.messages):
            location = self._locate_marker_in_message(message, index)
            if location:
                return location
        return None

    def _locate_marker_in_message(self, message: Message, index: int) -> str | None:
        for field, value in message.items():
            marker = self._markers.find_forbidden(value, message["role"])
            if marker:
                place = "" if field == "content" else f" in its {field}"
                return f"message {index} contains the special token {marker!r}{place}"
        return None

    def _render(
        self, chat: Chat | ChatWithTools, generation_prompt: bool = False
    ) -> str | InvalidInput:
        """Render `chat` to text, or return the error if the template rejects it.

        After a failure, tool call arguments are converted from JSON text to objects or the reverse,
        and rendering is tried again.
        """
        if isinstance(chat, ChatWithTools) and chat.template_kwargs:
            rejection = self._check_variables(chat.template_kwargs)
            if rejection is not None:
                return rejection
        try:
            return render(self._tokenizer, chat, generation_prompt, self._removal)
        except Exception as error:
            # A template may raise any exception.
            rejection = InvalidInput(
                f"the model's chat template rejected the conversation: {error}"
            )
        for converted in iter_argument_forms(chat):
            if forged := self._find_decoded_marker(to_chat_with_tools(chat), converted):
                return forged
            with suppress(Exception):
                return render(self._tokenizer, converted, generation_prompt, self._removal)
        return rejection

    def _find_decoded_marker(
        self, chat: ChatWithTools, converted: ChatWithTools
    ) -> InvalidInput | None:
        """Return an error if decoding a call's JSON text reveals a special token.

        While it was spelled with escapes, it was not found and kept as plain text.
        """
        for index, (old, new) in enumerate(zip(chat.messages, converted.messages, strict=True)):
            if "\\" not in str(old.get("tool_calls")) or self._locate_marker_in_message(old, index):
                continue
            if location := self._locate_marker_in_message(new, index):
                return InvalidInput(
                    f"{location}, written with JSON escapes; send the arguments as an object"
                ).blame_sample()
        return None

    def _check_variables(self, variables: Mapping[str, Any]) -> InvalidInput | None:
        """Return an error if `template_kwargs` sets a variable that is reserved or never read."""
        reserved = {*inspect.signature(self._tokenizer.apply_chat_template).parameters}
        reserved |= {"messages", *self._tokenizer.special_tokens_map}
        for name in variables:
            if name in reserved - {"documents"}:
                return InvalidInput(
                    f"`template_kwargs` cannot set {name!r}, which Transformers reserves; remove it"
                )
            spelling = f"{name}|{DATE_FUNCTION}" if name == DATE_VARIABLE else re.escape(name)
            if not any(re.search(rf"\b(?:{spelling})\b", source) for source in self._sources):
                return InvalidInput(
                    f"the model's chat template has no variable {name!r}; remove it from "
                    "`template_kwargs`"
                )
        return None

    def _encode(self, texts: Sequence[str]) -> list[TokenIds | InvalidInput]:
        return (
            self._piece_tokenizer.encode(texts)
            if self._piece_tokenizer
            else [self._tokenize_whole(t) for t in texts]
        )

    def _tokenize_whole(self, text: str) -> TokenIds:
        """Tokenize the whole text, exactly as Transformers does."""
        return np.array(self._tokenizer(text, add_special_tokens=False)["input_ids"], np.int32)

    def _render_all(self, chats: Iterable[Chat], generation_prompt: bool = False) -> list[str]:
        """Render the chats that the template accepts."""
        texts = [self._render(chat, generation_prompt) for chat in chats]
        return [text for text in texts if not isinstance(text, InvalidInput)]

    def _build_piece_tokenizer(self, rendered: list[str]) -> PiecewiseTokenizer | None:
        """Build a tokenizer that splits a text at special tokens and encodes each piece separately.

        The result is None if the model's tokenizer does not support that, or if the ids differ from
        Transformers' for any of the `rendered` test chats.
        """
        try:
            piece_tokenizer = PiecewiseTokenizer(self._tokenizer, self._markers)
        except ValueError:
            return None
        for text, ids in zip(rendered, piece_tokenizer.encode(rendered), strict=True):
            if isinstance(ids, InvalidInput) or not np.array_equal(ids, self._tokenize_whole(text)):
                return None
        return piece_tokenizer

    def _find_header_ids(self) -> TokenIds | None:
        """Return the ids that open an assistant turn, such as those of `<|im_start|>assistant`.

        They start at this header's first special token. The result is None if the header has no
        special token, or does not reliably locate the response.
        """
        chat: list[Message] = [
            {"role": "user", "content": "Hi"},
            {"role": "assistant", "content": "Yes"},
        ]
        texts = (
            self._render(chat[:1]),
            self._render(chat[:1], generation_prompt=True),
            self._render(chat),
        )
        ids: list[TokenIds] = []
        for text in texts:
            encoded = text if isinstance(text, InvalidInput) else self._encode([text])[0]
            if isinstance(encoded, InvalidInput):
                return None
            ids.append(encoded)
        prompt, with_header, whole = ids
        start = count_common_prefix(prompt, with_header)
        header = with_header[start:]
        structural_ids = [
            id_
            for text, id_ in self._markers.ids.items()
            if text not in self._markers.response_markers
        ]
        marker_positions = np.flatnonzero(np.isin(header, structural_ids))
        if not len(marker_positions):
            return None
        self._header_ids = header[marker_positions[0] :]
        split = self.prompt_len(whole)
        return (
            self._header_ids if start < split <= count_common_prefix(with_header, whole) else None
        )

    def _build_llama3_fast_path(self) -> Llama3Frame | None:
        """Return a faster encoder for the plain Llama-3 format, or None if the template differs.

        The two are compared on test chats that use every role and word in the template's source.
        This reveals extra rules in the template, such as dropping reasoning, handling tool roles or
        requiring alternating roles.
        """
        frame = Llama3Frame.from_markers(self._markers, self._piece_tokenizer)
        if frame is None or self._markers.response_markers:
            return None
        for chat in [*PROBES, *generate_probe_chats(self._sources[0])]:
            if self._render(chat) != self._strip_bos(frame.render(chat)):
                return None
        for chat, templated in zip(PROBES, frame.encode_all(PROBES), strict=True):
            if isinstance(templated, InvalidInput):
                return None
            if not np.array_equal(
                np.concatenate(templated.parts), self._tokenize_whole(frame.render(chat))
            ):
                return None
        return frame


def _is_plain(chat: Chat | ChatWithTools) -> TypeGuard[Chat]:
    """Return whether the chat has nothing but roles and contents."""
    return not isinstance(chat, ChatWithTools) and all(len(message) == 2 for message in chat)


def _set_prompt_len(templated: TemplatedIds, prompt_ids: TokenIds | InvalidInput) -> TemplatedIds:
    """Return `templated` with `prompt_len` set to how many leading ids match `prompt_ids`.

    This locates the response for templates that do not start the assistant turn with a special
    token. The length is 0 if the chat does not start with the prompt's ids.
    """
    if isinstance(prompt_ids, InvalidInput):
        return replace(templated, prompt_len=0)
    shared = 0
    for part in templated.parts:
        common = count_common_prefix(prompt_ids[shared:], part)
        shared += common
        if common < len(part):
            break
    # The prompt's last token may merge with what follows it.
    is_prefix = len(prompt_ids) - 1 <= shared < sum(map(len, templated.parts))
    return replace(templated, prompt_len=shared if is_prefix else 0)
