"""A fast path for the plain Llama-3 chat template, which assembles ids without running Jinja."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterable, Iterator, Sequence

import numpy as np

from cluster.encoding.markers import Markers, PiecewiseTokenizer
from cluster.encoding.rendering import TemplatedIds, build_prompt_key
from cluster.errors import InvalidInput
from cluster.types import Chat, Message, TokenIds


class Llama3Frame:
    """Encodes chats in the plain Llama-3 format by concatenating token ids.

    Each turn is `<|start_header_id|>role<|end_header_id|>\\n\\ncontent<|eot_id|>`. Each distinct
    role and content is tokenized once.
    """

    SPECIAL_TOKENS = ("<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>")

    def __init__(
        self,
        piece_tokenizer: PiecewiseTokenizer,
        start_header_id: int,
        end_header_id: int,
        eot_id: int,
    ) -> None:
        self._piece_tokenizer = piece_tokenizer
        self._header_start_ids = np.array([start_header_id], np.int32)
        self._header_end_ids = np.array(
            [end_header_id, *_require_ids(self._encode(["\n\n"]), "\n\n")], np.int32
        )
        self._end_of_turn_ids = np.array([eot_id], np.int32)

    @classmethod
    def from_markers(
        cls, markers: Markers, piece_tokenizer: PiecewiseTokenizer | None
    ) -> Llama3Frame | None:
        """Build this Jinja-free Llama-3 encoder, or return None if the tokenizer is unsuitable.

        `markers`, the tokenizer's special tokens, must include Llama-3's header and end-of-turn
        tokens. `piece_tokenizer`, which tokenizes the text between them, must not be None.
        """
        if piece_tokenizer is None or not markers.ids.keys() >= {*cls.SPECIAL_TOKENS}:
            return None
        return cls(piece_tokenizer, *(markers.ids[name] for name in cls.SPECIAL_TOKENS))

    @classmethod
    def render(cls, chat: Chat) -> str:
        """Return the text that the plain Llama-3 template renders, without its BOS."""
        start, end, eot = cls.SPECIAL_TOKENS
        return "".join(f"{start}{m['role']}{end}\n\n{m['content'].strip()}{eot}" for m in chat)

    def encode_all(self, chats: Sequence[Chat]) -> list[TemplatedIds | InvalidInput]:
        """Return the ids of each chat. Each distinct text and prompt is encoded once."""
        texts = self._encode(
            {text for chat in chats for m in chat for text in (m["role"], m["content"].strip())}
        )
        prompts: dict[Hashable, TokenIds] = {}
        results: list[TemplatedIds | InvalidInput] = []
        for chat in chats:
            key = build_prompt_key(chat)
            try:
                if key not in prompts:
                    prompts[key] = self._assemble(chat[:-1], texts)
                results.append(TemplatedIds((prompts[key], self._assemble(chat[-1:], texts))))
            except InvalidInput as error:
                results.append(error)
        return results

    def cut(self, ids: TokenIds, ends: Sequence[int]) -> list[TemplatedIds]:
        """Return the ids of a chat's first `end` messages for each of `ends`."""
        starts = np.flatnonzero(ids == self._header_start_ids[0])
        return [TemplatedIds((ids[: starts[end]],)) for end in ends]

    def prompt_len(self, ids: TokenIds) -> int:
        """Return the number of ids up to and including the last turn's role header.

        The result is 0 if `ids` has no header, or nothing follows the last one.
        """
        headers = np.flatnonzero(ids == self._header_end_ids[0])
        split = int(headers[-1]) + len(self._header_end_ids) if len(headers) else 0
        return split if split < len(ids) else 0

    def _assemble(self, chat: Chat, texts: dict[str, TokenIds | InvalidInput]) -> TokenIds:
        parts: list[TokenIds] = [np.zeros(0, np.int32)]
        for m in chat:
            role = _require_ids(texts, m["role"])
            content = _require_ids(texts, m["content"].strip())
            parts += [
                self._header_start_ids,
                role,
                self._header_end_ids,
                content,
                self._end_of_turn_ids,
            ]
        return np.concatenate(parts)

    def _encode(self, texts: Iterable[str]) -> dict[str, TokenIds | InvalidInput]:
        ordered_texts = list(texts)
        return dict(
            zip(ordered_texts, self._piece_tokenizer.encode_plain(ordered_texts), strict=True)
        )


def _require_ids(texts: dict[str, TokenIds | InvalidInput], text: str) -> TokenIds:
    """Return the token ids stored for `text`, or raise the error from its failed tokenization."""
    ids = texts[text]
    if isinstance(ids, InvalidInput):
        raise InvalidInput(ids.message).blame_sample(ids.sample_fault)
    return ids


def generate_probe_chats(source: str) -> Iterator[list[Message]]:
    """Yield test chats that would trigger any special rule in the Jinja template `source`.

    The chats repeat roles, and use each string literal of the template as a role and as content.
    """
    words = {a or b for a, b in re.findall(r"'([^'\n]+)'|\"([^\"\n]+)\"", source)}
    response: Message = {"role": "assistant", "content": "Yes"}
    yield [response] * 2 + [{"role": "user", "content": ""}] * 2 + [response] * 9
    for word in sorted(words | {"tool", "ipython", "</think>"}):
        yield [{"role": "user", "content": "Hi"}, {"role": word, "content": "a"}, response]
        yield [
            {"role": role, "content": text}
            for role in ("system", "user", "assistant")
            for text in (word, f"{word}a{word}b", f"a\n{word}")
        ]
