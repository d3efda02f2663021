"""Loading of tokenizers, and queries about their vocabulary and the tokens that they add."""

from __future__ import annotations

import importlib.util
import os
import sys
import threading
from collections.abc import Sequence
from typing import Any

import numpy as np

from cluster.checkpoint.frameworks import list_unsaved_tokens
from cluster.checkpoint.head_detection import resolve_custom_head
from cluster.checkpoint.heads.heads import find_occurrences
from cluster.checkpoint.input_format import InputFormat, resolve_input_format
from cluster.checkpoint.model_files import (
    find_base_model,
    has_tokenizer_file,
    has_vocabulary_file,
    read_chat_template,
    resolve_tokenizer_folder,
    select_tokenizer_source,
)
from cluster.checkpoint.tensor_names import is_internlm2
from cluster.config import EngineConfig
from cluster.encoding.images.template import select_template
from cluster.encoding.swift_template import select_swift_template
from cluster.errors import ModelRefused
from cluster.types import TokenIds

_INCLUDE_TOKENIZER_TEMPLATE = "{% include 'own' %}"
"""A custom reward head may bring its own chat template. In that template, this text is replaced by
the tokenizer's chat template."""


def import_transformers_without_torch() -> None:
    """Import Transformers without torch, for a process that only tokenizes.

    Tokenizers then load in a third of the time and memory. Other code can still import torch.
    """
    if {"torch", "transformers"} & set(sys.modules):
        return
    os.environ.setdefault("TRANSFORMERS_NO_ADVISORY_WARNINGS", "1")  # Hides "install torch".
    find_spec = importlib.util.find_spec
    thread = threading.get_ident()

    def hide_torch(name: str, package: str | None = None) -> Any:
        is_hidden = name == "torch" and threading.get_ident() == thread
        return None if is_hidden else find_spec(name, package)

    importlib.util.find_spec = hide_torch
    try:
        from transformers import is_torch_available

        is_torch_available()  # Transformers caches the result.
    finally:
        importlib.util.find_spec = find_spec


def load_tokenizer(config: EngineConfig, input_format: InputFormat | None = None) -> Any:
    """Load the tokenizer of `config.model`, with the chat template that its head needs.

    `input_format` is that of an adapter on top of the model.

    Raises:
        ModelRefused: The tokenizer cannot be loaded, or it has no usable chat template.
    """
    tokenizer = read_tokenizer(config)
    set_trained_template(tokenizer, config, input_format or resolve_input_format(config))
    template = tokenizer.chat_template
    head = resolve_custom_head(config)
    if head and head.template:
        template = tokenizer.chat_template = insert_tokenizer_template(template, head.template)
    if not template:
        raise ModelRefused(
            f"the tokenizer of {config.model!r} has no chat template; pass the format that the "
            "model was trained on as --chat-template (engine.chat_template in a service)"
        )
    if isinstance(template, dict) and "default" not in template:
        raise ModelRefused(
            f"the tokenizer of {config.model!r} has several chat templates "
            f"({', '.join(sorted(template))}) and none is the default; pass the one that the model "
            "was trained with as --chat-template (engine.chat_template in a service)"
        )
    return tokenizer


def set_trained_template(tokenizer: Any, config: EngineConfig, input_format: InputFormat) -> None:
    """Replace the tokenizer's chat template if the model was trained with another."""
    tokenizer.chat_template = select_template(config, tokenizer)
    tokenizer.chat_template = select_swift_template(tokenizer, input_format)


def read_tokenizer(config: EngineConfig, **options: Any) -> Any:
    """Load the tokenizer of `config.model`, which may lack a chat template.

    Args:
        config: The model. Its `chat_template` replaces the tokenizer's.
        **options: Arguments for `from_pretrained`.

    Raises:
        ModelRefused: The tokenizer cannot be loaded.
    """
    from transformers import AutoTokenizer, PreTrainedTokenizerFast

    source = select_tokenizer_source(config)
    folder = resolve_tokenizer_folder(source)
    loader: Any = AutoTokenizer
    if is_internlm2(find_base_model(config) or config):
        # Without tokenizer.json, Transformers 5 builds a wrong tokenizer from InternLM2's files.
        if not has_tokenizer_file(source):
            raise ModelRefused(
                f"the tokenizer of {config.model!r} has no tokenizer.json, which is required for "
                "InternLM2. Create that file in a copy of the model with transformers 4: "
                "AutoTokenizer.from_pretrained(MODEL, trust_remote_code=True).save_pretrained(COPY)"
            )
        loader = PreTrainedTokenizerFast
    try:
        tokenizer = loader.from_pretrained(
            folder, trust_remote_code=config.trust_remote_code, **options
        )
        tokenizer = with_jinja_template(tokenizer, **options)
    except Exception as error:
        # Arbitrary files and custom code can raise any exception.
        has_own_code = config.trust_remote_code or "trust_remote_code" in str(error)
        if not has_vocabulary_file(folder) and not has_own_code:
            raise _make_missing_files_error(source.model) from error
        raise ModelRefused(f"cannot load the tokenizer of {config.model!r}: {error}") from error
    if not has_tokenizer_file(source) and _is_placeholder(tokenizer):
        raise _make_missing_files_error(source.model)
    if tokens := list_unsaved_tokens(config):
        tokenizer.add_tokens(tokens, special_tokens=True)
    if config.chat_template:
        tokenizer.chat_template = read_chat_template(config.chat_template)
    return tokenizer


def _is_placeholder(tokenizer: Any) -> bool:
    """Return whether Transformers built `tokenizer` from no file, so that it knows no word."""
    if not tokenizer.is_fast:
        return False
    ordinary = tokenizer.get_vocab().keys() - tokenizer.get_added_vocab().keys()
    return len(ordinary) <= 1  # T5's has a token for the start of a word.


def _make_missing_files_error(model: str) -> ModelRefused:
    return ModelRefused(
        f"cannot load the tokenizer of {model!r}: the tokenizer files are missing, such as "
        "tokenizer.json. Save the tokenizer that the model was trained with beside its weights: "
        "AutoTokenizer.from_pretrained(BASE_MODEL).save_pretrained(FOLDER)"
    )


def with_jinja_template(tokenizer: Any, **options: Any) -> Any:
    """Return `tokenizer` as Transformers loads it if mistral-common is not installed.

    With that package, which vLLM requires, a folder that has `tekken.json` gets a tokenizer without
    added tokens or a Jinja template. `options` are arguments for `from_pretrained`.
    """
    if type(tokenizer).__name__ != "MistralCommonBackend":
        return tokenizer
    from transformers import PreTrainedTokenizerFast

    source = tokenizer.name_or_path or tokenizer._tokenizer_path.parent
    loaded = PreTrainedTokenizerFast.from_pretrained(source, **options)
    loaded.chat_template = getattr(tokenizer, "chat_template", None) or loaded.chat_template
    return loaded


def insert_tokenizer_template(tokenizer_template: Any, template: str) -> Any:
    """Replace `{% include 'own' %}` in `template` with the tokenizer's chat template.

    `template` is the chat template of a custom reward head. If it has that placeholder but the
    tokenizer has no default template, `tokenizer_template` is returned unchanged, for the caller to
    reject.
    """
    included = (
        tokenizer_template.get("default")
        if isinstance(tokenizer_template, dict)
        else tokenizer_template
    )
    if _INCLUDE_TOKENIZER_TEMPLATE not in template:
        return template
    return (
        template.replace(_INCLUDE_TOKENIZER_TEMPLATE, included.removesuffix("\n"))
        if included
        else tokenizer_template
    )


def require_matching_vocabulary(tokenizer: Any, vocab_size: int, is_adapter: bool = False) -> None:
    """Raise ModelRefused if the tokenizer has ids for which the model has no embedding."""
    largest = max(tokenizer.get_vocab().values())
    if largest < vocab_size:
        return
    remedy = (
        "the adapter lacks the embeddings of its added tokens. Save it with PEFT's "
        "save_embedding_layers=True, or train with resize_vocab in LLaMA-Factory. If it added only "
        "a pad token, you can instead merge it: AutoPeftModelForSequenceClassification"
        ".from_pretrained(FOLDER, num_labels=1).merge_and_unload(), saved with its tokenizer"
        if is_adapter
        else "use the tokenizer that the model was trained with, or call "
        "model.resize_token_embeddings(len(tokenizer)) and train again"
    )
    raise ModelRefused(
        f"the tokenizer has token ids up to {largest}, but the model's vocabulary size is "
        f"{vocab_size}; {remedy}"
    )


def find_last_non_padding(ids: Sequence[int] | TokenIds, pad_id: int | None) -> int:
    """Return the index of the last token that is not padding, or -1 if there is none."""
    last = len(ids) - 1
    while last >= 0 and ids[last] == pad_id:
        last -= 1
    return last


def tokenize_text(tokenizer: Any, text: str | int) -> list[int]:
    """Return [id] for a vocabulary token or an integer id, and otherwise the tokenized text."""
    if isinstance(text, int):
        return [text]
    known = tokenizer.get_vocab().get(text)
    ids: list[int] = tokenizer(text, add_special_tokens=False)["input_ids"]
    return ids if known is None else [known]


def is_standalone_token(tokenizer: Any, token: str) -> bool:
    """Return whether `token` never merges with the text around it, in several test sentences."""
    text = token.replace("▁", " ")
    token_ids = tokenize_text(tokenizer, token)
    samples = (
        tokenizer(f"{before}{text}{after}", add_special_tokens=False)["input_ids"]
        for before in ("It is 3", "It is 3.", "f(x)")
        for after in ("", "\n", " So", "\n\nSo")
    )
    return all(len(find_occurrences(np.array(ids), token_ids)) == 1 for ids in samples)


def find_added_ids(tokenizer: Any) -> tuple[list[int], list[int]]:
    """Return the ids that the tokenizer's post-processor adds before and after a text.

    Raises:
        ModelRefused: The added ids are ambiguous.
    """
    plain = tokenizer("x", add_special_tokens=False)["input_ids"]
    full = tokenizer("x")["input_ids"]
    for start in range(len(full) - len(plain) + 1):
        if full[start : start + len(plain)] == plain:
            return full[:start], full[start + len(plain) :]
    raise ModelRefused(
        f"cannot determine which special tokens the tokenizer adds: it encodes 'x' as {full} with "
        f"them and as {plain} without them; use a tokenizer whose post-processor only adds ids "
        "before and after the text"
    )


def decode_tokens(tokenizer: Any, ids: Sequence[int]) -> list[str]:
    """Return the text of each id, including special tokens. Partial characters are U+FFFD."""
    texts: list[str] = tokenizer.batch_decode([[i] for i in ids], skip_special_tokens=False)
    return texts
