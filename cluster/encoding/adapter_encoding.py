"""The check that an adapter encodes chats as its base model does, whose encoder it shares."""

from __future__ import annotations

from dataclasses import replace

from cluster.checkpoint import load_config
from cluster.checkpoint.head_detection import has_own_head, resolve_custom_head
from cluster.checkpoint.heads.heads import Head
from cluster.checkpoint.input_format import resolve_input_format
from cluster.checkpoint.model_files import select_tokenizer_source
from cluster.config import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.fingerprint import SAMPLE_CHATS, serialize_result
from cluster.encoding.images.processor import ImageProcessor, has_own_processor
from cluster.encoding.tokenizer import load_tokenizer, require_matching_vocabulary
from cluster.errors import ModelRefused


def require_same_encoding(
    encoder: ChatEncoder, adapter: EngineConfig, config: EngineConfig
) -> None:
    """Raise ModelRefused if `adapter` would encode chats differently from its base model.

    Args:
        encoder: The base model's encoder.
        adapter: The adapter's config.
        config: The base model's config, from which `encoder` was loaded.
    """
    base_head = resolve_custom_head(config) or Head()
    adapter_head = has_own_head(adapter) and resolve_custom_head(adapter)
    differs = adapter_head and adapter_head.texts != base_head.texts
    has_tokenizer = select_tokenizer_source(adapter) is adapter
    if not differs and has_tokenizer:
        tokenizer = load_tokenizer(replace(adapter, head=config.head))
        # Trainers often set a pad token, which does not affect a chat's ids.
        tokenizer.pad_token = encoder.tokenizer.pad_token
        text_config = load_config(config).get_text_config()
        require_matching_vocabulary(tokenizer, text_config.vocab_size, is_adapter=True)
        differs = (
            encoder.from_tokenizer(tokenizer, text_config, config).fingerprint
            != encoder.fingerprint
        )
    input_format = resolve_input_format(config, adapter)
    base_format = resolve_input_format(config)
    if not differs and not has_tokenizer and input_format.swift != base_format.swift:
        template = load_tokenizer(config, input_format).chat_template
        differs = template != encoder.tokenizer.chat_template
    if not differs and input_format != base_format:
        text_config = load_config(config).get_text_config()
        own = encoder.from_tokenizer(encoder.tokenizer, text_config, config, input_format)
        differs = any(
            serialize_result(a) != serialize_result(b)
            for a, b in zip(
                own.encode_all(SAMPLE_CHATS), encoder.encode_all(SAMPLE_CHATS), strict=True
            )
        )
    if not differs and encoder.images and has_own_processor(adapter):
        differs = ImageProcessor(adapter).describe() != encoder.images.processor.describe()
    if differs:
        raise ModelRefused(
            f"the adapter {adapter.model!r} encodes chats differently from its base model "
            f"{config.model!r} (the tokenizer, the chat template, the image processor or the "
            "tokens that the reward head requires differ). Chats are tokenized only for the "
            "base model, so serve this adapter in a separate service, as its engine.model"
        )
