"""Tokenization of rendered chats that keeps special tokens inside messages as plain text.

Markers are the added tokens that structure a chat: every special token, and every other added
token that the template writes (such as `<|start_header_id|>` or `<think>`, which some tokenizers do
not flag as special). A tokenizer splits text at added tokens first. Rendered text can therefore be
split there too: each marker becomes its id, and each piece between two markers is tokenized
separately without recognizing markers.
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from tokenizers import AddedToken, models, pre_tokenizers

from cluster.encoding.fast_bpe import FastBpe
from cluster.errors import InvalidInput
from cluster.types import TokenIds

_WHITESPACE = " \t\r\n\u2581"
_NONCE = secrets.token_hex(8)
"""A random string in the placeholders that stand in for special tokens during templating. Callers
cannot guess it, so their text cannot contain a placeholder."""
_CONTEXT = f"<context {_NONCE}>"
"""A dummy token that is put before a fragment from the middle of a chat, and dropped after
tokenization. Tokenizers treat the start of a text differently, for example by adding a space."""
_REASONING_ROLES = ("assistant", "system", "developer")
"""Roles in whose messages reasoning and tool call tokens, such as `<think>`, keep their special ids
instead of becoming plain text. System messages often mention them to request reasoning."""


class Markers:
    """The markers of one tokenizer: the added tokens that structure a chat.

    Whitespace that a vocabulary stores as added tokens, such as Gemma's blank lines, is not a
    marker.

    Args:
        tokenizer: The tokenizer.
        template_texts: The chat template's source and chats that it has rendered. An added token
            that occurs in them is a marker even if it is not flagged as special.

    Attributes:
        ids: The id of each marker, by its text.
        rstrip_markers: The markers that strip the whitespace after them.
        response_markers: The markers around reasoning and tool calls, which a model generates
            inside its response.
    """

    def __init__(self, tokenizer: Any, template_texts: Iterable[str]) -> None:
        texts = list(template_texts)
        self.ids: dict[str, int] = {}
        self.rstrip_markers: set[str] = set()
        for id_, token in tokenizer.added_tokens_decoder.items():
            text = token.content
            if text.strip(_WHITESPACE) and (token.special or any(text in t for t in texts)):
                self.ids[text] = id_
                if token.rstrip:
                    self.rstrip_markers.add(text)
        self._pattern = self._structural_pattern = _compile_alternatives(self.ids)
        self.response_markers: frozenset[str] = frozenset()
        self._placeholders = {text: f"<{_NONCE} {id_}>" for text, id_ in self.ids.items()}
        self._markers_by_placeholder = {hidden: text for text, hidden in self._placeholders.items()}

    def detect_response_markers(self, plain_chats: str, rich_chats: str) -> None:
        """Find the special tokens that a model may write in a response, as `response_markers`.

        These are reasoning tokens such as `<think>`, and tokens that occur only in `rich_chats`.

        Args:
            plain_chats: Rendered chats without reasoning or tool calls.
            rich_chats: Rendered chats whose responses have reasoning and tool calls.
        """
        reasoning = {text for text in self.ids if "think" in text.lower()}
        self.response_markers = frozenset(
            reasoning | {t for t in self.ids if t in rich_chats and t not in plain_chats}
        )
        self._structural_pattern = _compile_alternatives(self.ids.keys() - self.response_markers)

    def find_forbidden(self, value: Any, role: str = "") -> str | None:
        """Return the first special token in `value` that must be kept as plain text, or None.

        `value` is a text or a JSON value. Reasoning and tool call tokens do not count if `role` is
        assistant, system or developer.
        """
        if isinstance(value, str):
            match = self._get_forbidden_pattern(role).search(value)
            return match.group() if match else None
        if isinstance(value, Mapping):
            value = [*value, *value.values()]
        if isinstance(value, list | tuple):
            return next(
                (marker for part in value if (marker := self.find_forbidden(part, role))), None
            )
        return None

    def hide(self, value: Any, role: str = "") -> Any:
        """Replace special tokens in a text or JSON value with placeholders, to keep them as text.

        Reasoning and tool call tokens are left alone if `role` is assistant, system or developer.
        """
        if isinstance(value, str):
            return self._get_forbidden_pattern(role).sub(
                lambda match: self._placeholders[match.group()], value
            )
        if isinstance(value, Mapping):
            return {self.hide(key, role): self.hide(part, role) for key, part in value.items()}
        if isinstance(value, list | tuple):
            return [self.hide(part, role) for part in value]
        return value

    def restore(self, text: str) -> str:
        """Turn the placeholders that `hide` inserted back into the text of their special tokens."""
        return re.sub(
            rf"<{_NONCE} \d+>", lambda match: self._markers_by_placeholder[match.group()], text
        )

    def find_last(self, text: str) -> int:
        """Return the character index of the last special token in `text`, or 0 if there is none."""
        start = 0
        for match in self._pattern.finditer(text):
            start = match.start()
        return start

    def find_spans(self, text: str) -> list[tuple[int, int]]:
        """Return the start and end of each special token in `text`."""
        return [match.span() for match in self._pattern.finditer(text)]

    def split(self, text: str) -> list[str]:
        """Split `text` at its special tokens, into [text, token, text, ..., text]."""
        return self._pattern.split(text)

    def _get_forbidden_pattern(self, role: str) -> re.Pattern[str]:
        """Return a regex of the special tokens that must stay plain text in a `role` message."""
        return self._structural_pattern if role in _REASONING_ROLES else self._pattern


class PiecewiseTokenizer:
    """Tokenizes a rendered chat by splitting it at its special tokens (markers).

    Each marker becomes its id, and each piece of text between markers is tokenized separately.

    Attributes:
        prefix_len: 1 if the tokenizer puts a space before the first word of a text, else 0.

    Raises:
        ValueError: The tokenizer has no Rust backend, or its markers strip preceding whitespace.
    """

    def __init__(self, tokenizer: Any, markers: Markers) -> None:
        backend = getattr(tokenizer, "backend_tokenizer", None)
        added = tokenizer.added_tokens_decoder.values()
        if backend is None or any(t.lstrip for t in added if t.content in markers.ids):
            raise ValueError(
                "piecewise tokenization requires a fast tokenizer whose special tokens do not "
                "strip the whitespace before them"
            )
        self._markers = markers
        self._ids = {m: np.array([id_], np.int32) for m, id_ in markers.ids.items()}
        self._is_marker = np.zeros(max([len(tokenizer), *markers.ids.values()]) + 2, np.bool_)
        self._is_marker[list(markers.ids.values())] = True
        if tokenizer.unk_token_id is not None:
            self._is_marker[tokenizer.unk_token_id] = False  # Any unknown character maps to it.
        self._backend = _copy_without_markers(backend, added, markers)
        self._can_split_at_spaces = _can_split_at_spaces(self._backend)
        prefixed = self._backend.encode("a", add_special_tokens=False).tokens[0].startswith("▁")
        self.prefix_len = 1 if prefixed else 0
        self._fast: FastBpe | None = None

    def accelerate(self) -> bool:
        """Use `fastokens` from now on if it gives the same ids, and return whether it does."""
        self._fast = self._fast or FastBpe.load(self._backend)
        return self._fast is not None

    def encode(
        self, texts: Sequence[str], transform: Callable[[str], str] = lambda piece: piece
    ) -> list[TokenIds | InvalidInput]:
        """Return the ids of each text. Each distinct piece is tokenized once.

        A piece is the text between two special tokens. If tokenizing a piece produces a special
        token, for example through Unicode normalization, the result for that text is InvalidInput.

        Args:
            texts: Rendered chats.
            transform: A function that is applied to each piece before it is tokenized.
        """
        split_texts = [self._markers.split(text) for text in texts]
        pieces: dict[tuple[str, bool], TokenIds] = {}
        for parts in split_texts:
            for i in range(0, len(parts), 2):
                parts[i] = transform(parts[i])
                if i and parts[i - 1] in self._markers.rstrip_markers:
                    parts[i] = parts[i].lstrip()
                pieces[parts[i], i == 0] = np.zeros(0, np.int32)
        self._tokenize(pieces)
        return [self._assemble(parts, pieces) for parts in split_texts]

    def find_last_split(self, text: str) -> int:
        """Return the index of the last space at which `text` can be split safely, or 0 if none.

        A split is safe if tokenizing the two parts separately gives the same ids as the whole text.

        The caller must tokenize the second part without its first `prefix_len` characters, because
        the tokenizer adds that space again.
        """
        if not self._can_split_at_spaces:
            return 0
        end = len(text) - 1  # A character must follow, to show that the space is a single one.
        while (end := text.rfind(" ", 1, max(end, 0))) > 0:
            if not text[end - 1].isspace() and not text[end + 1].isspace():
                return end
        return 0

    def encode_plain(self, texts: Sequence[str]) -> list[TokenIds | InvalidInput]:
        """Tokenize each text as a fragment from the middle of a chat, after a special token.

        Special tokens inside the text are tokenized as ordinary characters.
        """
        pieces = {(text, False): np.zeros(0, np.int32) for text in texts}
        self._tokenize(pieces)
        return [self._reject_markers(pieces[text, False]) for text in texts]

    def _tokenize(self, pieces: dict[tuple[str, bool], TokenIds]) -> None:
        """Tokenize the text fragments in the keys of `pieces`, and store the ids as the values.

        A key is (text, whether it starts the chat). Fragments that do not start the chat
        temporarily get a dummy token in front, so that the tokenizer does not treat them as the
        start of a text.
        """
        done = self._fast.encode(text for text, _ in pieces if text) if self._fast else {}
        pieces.update({key: done[key[0]] for key in pieces if key[0] in done})
        order = [key for key in pieces if key[0] and key[0] not in done]
        texts = [piece if first else _CONTEXT + piece for piece, first in order]
        encodings = self._backend.encode_batch_fast(texts, add_special_tokens=False)
        for key, encoding in zip(order, encodings, strict=True):
            pieces[key] = np.array(encoding.ids if key[1] else encoding.ids[1:], np.int32)

    def _assemble(
        self, parts: list[str], pieces: dict[tuple[str, bool], TokenIds]
    ) -> TokenIds | InvalidInput:
        ids: list[TokenIds] = []
        for i, part in enumerate(parts):
            part_ids = self._ids[part] if i % 2 else self._reject_markers(pieces[part, i == 0])
            if isinstance(part_ids, InvalidInput):
                return part_ids
            ids.append(part_ids)
        return np.concatenate(ids)

    def _reject_markers(self, piece: TokenIds) -> TokenIds | InvalidInput:
        if not self._is_marker[piece].any():
            return piece
        return InvalidInput(
            "a message contains text that the tokenizer converts to one of the chat template's "
            "special tokens; remove that text, or send token ids"
        ).blame_sample()


def _can_split_at_spaces(backend: Any) -> bool:
    """Return whether the tokenizer is a SentencePiece BPE in which no token spans two words.

    Merges on the two sides of a space are then independent, so text can be split there.
    """
    model = backend.model
    pre_tokenizer = backend.pre_tokenizer
    if not isinstance(model, models.BPE) or not isinstance(
        pre_tokenizer, pre_tokenizers.Metaspace | None
    ):
        return False
    state = json.loads(backend.to_str())
    normalizer = state["normalizer"] or {"type": "Replace"}
    steps = {part["type"] for part in normalizer.get("normalizers", [normalizer])}
    if not steps <= {"Prepend", "Replace"} or (state["pre_tokenizer"] or {}).get("split"):
        return False
    return not any("▁" in token.lstrip("▁") for token in state["model"]["vocab"])


def _copy_without_markers(backend: Any, added: Iterable[Any], markers: Markers) -> Any:
    """Return a copy of the Rust tokenizer that treats a chat's special tokens as plain text."""
    copied = type(backend).from_str(backend.to_str())
    copied.no_truncation()
    copied.no_padding()
    plain = [t.content for t in added if t.content in markers.ids and not t.special]
    copied.add_special_tokens([AddedToken(t, special=True, normalized=False) for t in plain])
    copied.encode_special_tokens = True
    copied.add_tokens([AddedToken(_CONTEXT, special=False, normalized=False)])
    return copied


def _compile_alternatives(texts: Iterable[str]) -> re.Pattern[str]:
    longest_first = sorted(texts, key=len, reverse=True)
    return re.compile(f"({'|'.join(map(re.escape, longest_first)) or '(?!)'})")
