"""Parsers for the text of a tokenizer's chat template: the policy's, or the reward model's own."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from threading import Lock
from typing import Any

from cluster.checkpoint.hub import forget_unverified
from cluster.checkpoint.model_files import resolve_model_folder, resolve_tokenizer_folder
from cluster.config import EngineConfig, split_revision
from cluster.data.converter import Converter
from cluster.data.text import frames
from cluster.data.text.learning import Template
from cluster.data.text.template_parser import TemplateParser
from cluster.encoding.rendering import render
from cluster.encoding.template_roles import list_template_sources
from cluster.encoding.tokenizer import with_jinja_template
from cluster.encoding.tool_calls import iter_argument_forms
from cluster.errors import ConfigError, ModelRefused
from cluster.types import ChatWithTools

_LOAD_LOCK = Lock()
"""Hooks run in many threads, and the first import of Transformers is not thread-safe."""
_WITNESS = "witness0w"


@lru_cache(maxsize=4)
def load_policy(policy: str) -> TemplateParser:
    """Load the template and stop tokens of a policy: a folder, a Hub name or `name@revision`.

    No weights are downloaded, and no code from the checkpoint runs.

    Raises:
        ConfigError: The policy's tokenizer cannot be loaded.
    """
    tokenizer = load_policy_tokenizer(policy)
    with _loading(policy):
        model = tokenizer.name_or_path
        return build_policy_parser(tokenizer, find_stop_ids(model), find_eos_ids(model))


@lru_cache(maxsize=4)
def load_policy_tokenizer(policy: str) -> Any:
    """Load the tokenizer of a policy. Raises ConfigError."""
    from transformers import AutoTokenizer

    try:
        folder = resolve_tokenizer_folder(EngineConfig(**split_revision(policy)))
    except ModelRefused as error:
        raise ConfigError(f"cannot find `policy`: {error.message}") from None
    with _loading(policy):
        tokenizer = with_jinja_template(
            AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        )
        tokenizer.chat_template = tokenizer.chat_template or _read_processor_template(folder)
        return tokenizer


@contextmanager
def _loading(policy: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # Arbitrary files can raise any exception.
        forget_unverified()
        raise ConfigError(
            f"cannot load the tokenizer of `policy` {policy!r}: {error}. Name a Hub model or a "
            "folder with the policy's tokenizer files"
        ) from error


def load_converter(policy: str) -> Converter:
    """Return the converter for a policy's text, for callers without a reward model's template."""
    with _LOAD_LOCK:
        return _load_converter(policy)


@lru_cache(maxsize=4)
def _load_converter(policy: str) -> Converter:
    return Converter(load_policy(policy))


def find_stop_ids(model: str) -> list[int]:
    """Return the ids at which a model's configs stop generation, and their padding id.

    The result is empty if the model cannot be found, as with a path that only the trainer reads.
    """
    return _read_ids(model, ("eos_token_id", "pad_token_id"))


def find_eos_ids(model: str) -> list[int]:
    """Like `find_stop_ids`, but with the padding id only if generation also stops at it."""
    return _read_ids(model, ("eos_token_id",))


def _read_ids(model: str, keys: tuple[str, ...]) -> list[int]:
    try:
        folder = resolve_model_folder(EngineConfig(model=model))
    except ModelRefused:
        return []
    ids: list[Any] = []
    for name in ("generation_config.json", "config.json"):
        config = json.loads((folder / name).read_bytes()) if (folder / name).is_file() else {}
        for value in map(config.get, keys):
            ids += value if isinstance(value, list) else [value]
    return [id_ for id_ in ids if isinstance(id_, int)]


def build_policy_parser(
    tokenizer: Any, stop_ids: Iterable[int] = (), eos_ids: Iterable[int] | None = None
) -> TemplateParser:
    """Return the parser for the text of a policy with this tokenizer and these stop tokens.

    If `stop_ids` include a padding id, `eos_ids` are those at which generation really stops.
    """
    stop_ids = list(stop_ids)
    tokenizer = with_jinja_template(tokenizer)
    added = tokenizer.added_tokens_decoder
    stops = [added[id_].content for id_ in stop_ids if id_ in added]
    known = tokenizer.get_added_vocab()
    stops += [token for token in frames.PADDING_TOKENS if token in known]
    template = _build_template(tokenizer, stops, (), "think>" in str(tokenizer.chat_template))
    if tokenizer.pad_token_id in (stop_ids if eos_ids is None else eos_ids):
        template = replace(template, pad=None)
    return TemplateParser(replace(template, round_trip=partial(_round_trip, tokenizer)))


def build_own_parser(tokenizer: Any) -> TemplateParser:
    """Return the parser for a reward model's template, which an unknown policy may share."""
    stops = frames.ANY_GENERATION.stops
    return TemplateParser(_build_template(tokenizer, frames.PADDING_TOKENS, stops, True))


def _round_trip(tokenizer: Any, text: str) -> str:
    with suppress(Exception):  # A vocabulary without an unknown token rejects some texts.
        ids = tokenizer.encode(text, add_special_tokens=False)
        return str(tokenizer.decode(ids, clean_up_tokenization_spaces=False))
    return text


def _build_template(
    tokenizer: Any, padding: Iterable[str], other_stops: Iterable[str], skips_reasoning: bool
) -> Template:
    added = tokenizer.added_tokens_decoder.values()
    tokens = {token.content for token in added}
    probe = ChatWithTools([{"role": "user", "content": _WITNESS}])
    in_parts = _WITNESS not in (_try_render(tokenizer, False, probe, True) or "")
    return Template(
        render=partial(_try_render, tokenizer, in_parts),
        source="\n".join(list_template_sources(tokenizer)),
        tokens=tokens,
        special_tokens={token.content for token in added if token.special},
        bos=tuple(filter(None, (tokenizer.bos_token, *frames.LEADING_TOKENS))),
        padding=tuple(filter(None, (tokenizer.eos_token, tokenizer.pad_token, *padding))),
        other_stops=tuple(stop for stop in other_stops if stop in tokens),
        skips_reasoning=skips_reasoning,
        pad=None if tokenizer.pad_token == tokenizer.eos_token else tokenizer.pad_token,
    )


def _try_render(
    tokenizer: Any, in_parts: bool, chat: ChatWithTools, generation_prompt: bool
) -> str | None:
    """Render `chat`, with content as text parts if `in_parts` is set, as vision models need."""
    if in_parts:
        messages: Any = [
            {**m, "content": [{"type": "text", "text": m["content"]}]} for m in chat.messages
        ]
        chat = replace(chat, messages=messages)
    with suppress(Exception):  # A template may raise any exception.
        return render(tokenizer, chat, generation_prompt, removal="none")
    with suppress(Exception):
        if converted := next(iter_argument_forms(chat), None):
            return render(tokenizer, converted, generation_prompt, removal="none")
    return None


def _read_processor_template(folder: Path) -> str | None:
    file = folder / "chat_template.json"
    return json.loads(file.read_bytes()).get("chat_template") if file.is_file() else None
