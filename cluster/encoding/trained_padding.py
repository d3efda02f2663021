"""The pad token of a model's training, where it differs from that in config.json.

A `score` head reads the last token that is not the pad token. Trainers set that token in the
model's config, which PEFT neither saves nor merges. If it also ends a chat, as Llama 3's EOS does,
the adapter and its base read the same chat at different tokens.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np

from cluster.checkpoint import load_config
from cluster.checkpoint.head_detection import has_own_head
from cluster.checkpoint.input_format import InputFormat, resolve_input_format
from cluster.checkpoint.model_files import (
    read_chat_template,
    resolve_model_folder,
    select_tokenizer_source,
)
from cluster.config import EngineConfig
from cluster.encoding.bos import plan_bos, render_sample
from cluster.encoding.swift_template import select_swift_template
from cluster.encoding.tokenizer import find_last_non_padding, read_tokenizer
from cluster.errors import InvalidInput
from cluster.types import Encoding, TokenIds


@dataclass(frozen=True, slots=True)
class ChatEnd:
    """The last ids of a rendered chat, and the tokenizer's tokens that a trainer may pad with."""

    ids: tuple[int, ...]
    pad_id: int | None
    eos_id: int | None

    def count_skipped(self, pad_id: int | None) -> int:
        """Return how many of a chat's last tokens a head skips if its pad token is `pad_id`."""
        return len(self.ids) - 1 - find_last_non_padding(self.ids, pad_id)

    def is_open(self, ids: TokenIds, is_text: bool) -> bool:
        """Return whether an EOS after `ids` would end their turn or text, and not be padding."""
        tail = tuple(ids[-2:].tolist())
        closing = self.ids[-2:]  # A newline may follow the token that ends a turn.
        is_closed = self.eos_id in tail or tail == closing
        return not is_closed and (is_text or self.eos_id in closing)


@dataclass(frozen=True, slots=True)
class TrainedPadding:
    """Ends token ids at the token that an adapter's head reads."""

    pad_id: int
    base_pad_id: int | None
    end: ChatEnd

    @property
    def moves_reward(self) -> bool:
        """Whether a chat is read at another token than with the base model's pad token."""
        return self.end.count_skipped(self.pad_id) != self.end.count_skipped(self.base_pad_id)

    @property
    def trailing_pad_ids(self) -> TokenIds:
        """The ids that the chat template writes after the token that the head reads."""
        return np.full(self.end.count_skipped(self.pad_id), self.pad_id, np.int32)

    def trim(self, ids: TokenIds, is_text: bool) -> TokenIds:
        """Remove the final padding. A caller may pad with the base's token or the adapter's."""
        n_tokens = find_last_non_padding(ids, self.base_pad_id) + 1
        n_kept = self.end.count_skipped(self.base_pad_id)
        if self.base_pad_id == self.end.eos_id and self.end.is_open(ids[:n_tokens], is_text):
            n_kept = max(n_kept, 1)
        ids = ids[: n_tokens + n_kept] if n_tokens else ids[:0]
        return ids[: find_last_non_padding(ids, self.pad_id) + 1]

    def convert(self, encoding: Encoding) -> Encoding | InvalidInput:
        """Convert an encoding of the base model to the one that the adapter alone would get."""
        removed = np.array([self.base_pad_id] * encoding.n_padding, np.int32)
        restored = np.concatenate([encoding.input_ids, removed])
        ids = self.trim(restored, is_text=bool(encoding.fingerprint))
        if not len(ids):
            return make_only_padding_error(self.pad_id)
        prompt_len = encoding.prompt_len if encoding.prompt_len < len(ids) else 0
        return replace(encoding, input_ids=ids, prompt_len=prompt_len, n_padding=0)


def make_only_padding_error(pad_id: int | None) -> InvalidInput:
    return InvalidInput(
        f"the conversation contains only padding tokens (id {pad_id}), so there is nothing to "
        "score; send a prompt and a response"
    )


def resolve_trained_padding(
    config: EngineConfig, adapter: EngineConfig | None = None
) -> TrainedPadding | None:
    """Return the padding of `config.model`, or of `adapter` on top of it.

    The result is None unless the pad token differs from that in config.json, or for `adapter`,
    from that with which its base is read.
    """
    input_format = resolve_input_format(config, adapter)
    if input_format.pad_source == "config" or (adapter and not has_own_head(adapter)):
        return None
    end = read_chat_end(config, adapter)
    pad_id = input_format.select_pad_id(end.pad_id, end.eos_id)
    base_pad_id = getattr(load_config(config).get_text_config(), "pad_token_id", None)
    if pad_id is None:
        pad_id = base_pad_id
    if adapter and (base_padding := resolve_trained_padding(config)):
        base_pad_id = base_padding.pad_id
    if pad_id is None or pad_id == base_pad_id:
        return None
    return TrainedPadding(pad_id, base_pad_id, end)


def read_chat_end(config: EngineConfig, adapter: EngineConfig | None = None) -> ChatEnd:
    """Inspect the tokenizer of `adapter` if it has one, and otherwise that of `config.model`."""
    source = select_tokenizer_source(config)
    if adapter and select_tokenizer_source(adapter) is adapter:
        source = adapter
    if source.chat_template:
        source = replace(source, chat_template=read_chat_template(source.chat_template))
    files = (path for path in resolve_model_folder(source).absolute().iterdir() if path.is_file())
    stamps = frozenset((path, path.stat().st_ctime_ns) for path in files)
    return _inspect_tokenizer(source, resolve_input_format(config, adapter), stamps)


@lru_cache(maxsize=256)
def _inspect_tokenizer(source: EngineConfig, input_format: InputFormat, _stamps: object) -> ChatEnd:
    """Cached until a file changes, because every computation of a revision asks."""
    tokenizer = read_tokenizer(source)
    tokenizer.chat_template = select_swift_template(tokenizer, input_format)
    text = render_sample(tokenizer)
    if input_format.ending != "template":
        text = text.rstrip("\n")
    ids = tokenizer.encode(text, add_special_tokens=False)
    ids += plan_bos(tokenizer, input_format.bos).suffix
    return ChatEnd(tuple(ids), tokenizer.pad_token_id, tokenizer.eos_token_id)
