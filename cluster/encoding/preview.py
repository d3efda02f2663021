"""What a model sees of a short chat, as `verify` and `doctor` show it."""

from __future__ import annotations

from cluster.checkpoint.frameworks import detect_framework, is_saved_by_trainer
from cluster.checkpoint.head_detection import resolve_custom_head
from cluster.checkpoint.heads.heads import Head, HeadReader
from cluster.checkpoint.input_format import find_head_owner
from cluster.checkpoint.model_files import is_encoder
from cluster.config import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.trained_padding import resolve_trained_padding
from cluster.errors import RewardError
from cluster.types import Encoding, Message


def preview_input(
    encoder: ChatEncoder, config: EngineConfig, adapter: EngineConfig | None = None
) -> dict[str, str]:
    """Return the framework, a rendered chat and the token of its reward, each under a title."""
    trained = find_head_owner(config, adapter)
    head = resolve_custom_head(trained if trained is adapter else config)
    preview = {"trained with": _name_framework(trained)}
    encoding = _encode_test_chat(encoder, head)
    padding = resolve_trained_padding(config, adapter) if adapter else None
    if padding and isinstance(encoding, Encoding):
        encoding = padding.convert(encoding)
    reader = HeadReader(head, encoder.tokenize_text) if head else None
    if reader and isinstance(encoding, Encoding):
        encoding = reader.prepare_encoding(encoding)
    if isinstance(encoding, RewardError):
        return preview | {"the model sees": f"no test chat, because {encoding.message}"}
    ids = encoding.input_ids.tolist()
    preview["the model sees"] = repr(encoder.decode_text(ids, keep_special=True))
    if is_encoder(config):
        return preview | {"reward read at": "the classifier's pooled output for all tokens"}
    position = len(ids) - 1
    if reader:
        position = int(reader.find_positions(encoding.input_ids, encoding.prompt_len).outputs[-1])
    [token] = encoder.decode_tokens([ids[position]])
    place = f"{token!r} (id {ids[position]}), token {position + 1} of {len(ids)}"
    return preview | {"reward read at": place}


def _name_framework(trained: EngineConfig) -> str:
    if framework := detect_framework(trained):
        return framework.value
    if is_saved_by_trainer(trained):
        return "TRL or Transformers' Trainer"
    return "no framework that its files show"


def _encode_test_chat(encoder: ChatEncoder, head: Head | None) -> Encoding | RewardError:
    response = "Hello!" + (head.step_ending if head else "")
    chat = [Message(role="user", content="Hi"), Message(role="assistant", content=response)]
    return encoder.encode_all([chat])[0]
