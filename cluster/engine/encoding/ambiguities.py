"""Warnings about what a checkpoint's files leave open about its training. No reward changes."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator

from cluster.config import EngineConfig
from cluster.engine.checkpoint import load_config
from cluster.engine.checkpoint.frameworks import (
    Framework,
    detect_framework,
    is_saved_by_trainer,
    read_swift_arguments,
)
from cluster.engine.checkpoint.head_detection import has_own_head, is_headless, resolve_custom_head
from cluster.engine.checkpoint.input_format import (
    BOS_KEY,
    ENDING_KEY,
    find_head_owner,
    resolve_input_format,
)
from cluster.engine.checkpoint.model_files import (
    find_base_model,
    is_encoder,
    read_config_json,
    resolve_snapshot,
    select_tokenizer_source,
)
from cluster.engine.encoding.encoder import ChatEncoder
from cluster.engine.encoding.trained_padding import read_chat_end

log = logging.getLogger(__name__)


def warn_about_ambiguities(
    encoder: ChatEncoder, config: EngineConfig, adapter: EngineConfig | None = None
) -> None:
    """Log each result of `list_ambiguities`."""
    for ambiguity in list_ambiguities(encoder, config, adapter):
        log.warning("The rewards may differ from those of training. %s", ambiguity)


def list_ambiguities(
    encoder: ChatEncoder, config: EngineConfig, adapter: EngineConfig | None = None
) -> list[str]:
    """Describe how the input of `config.model`, or of its `adapter`, may differ from training."""
    has_head = has_own_head(adapter) if adapter else not is_headless(config)
    if is_encoder(config) or not has_head:
        return []
    trained = find_head_owner(config, adapter)
    framework = detect_framework(trained)
    if framework is Framework.TRAIN:
        return []
    found = list(_check_swift_arguments(encoder, trained))
    is_plain = resolve_custom_head(adapter or config) is None
    if is_plain and resolve_input_format(config, adapter).skips_padding:
        found += _check_padding(encoder, config, adapter)
        if framework is None:
            found += _check_bos(encoder, config, trained)
    return found


def _check_padding(
    encoder: ChatEncoder, config: EngineConfig, adapter: EngineConfig | None
) -> Iterator[str]:
    full_model = find_base_model(config) or config
    input_format = resolve_input_format(config, adapter)
    if ENDING_KEY in read_config_json(full_model):
        return
    has_other_tokenizer = adapter and select_tokenizer_source(adapter) is adapter
    end = read_chat_end(config, adapter) if has_other_tokenizer else encoder.chat_end
    if input_format.select_pad_id(end.pad_id, end.eos_id) is not None:
        return
    used = getattr(load_config(config).get_text_config(), "pad_token_id", None)
    likely = next((id_ for id_ in (end.pad_id, used, end.eos_id) if id_ is not None), None)
    if likely is None or end.count_skipped(likely) == end.count_skipped(used):
        return
    trained = find_head_owner(config, adapter)
    if used is not None and trained == full_model and is_saved_by_trainer(trained):
        return  # The trainer has saved the config that it used.
    last, pad = encoder.decode_tokens([end.ids[-1], likely])
    now, other = ("before", "at") if end.count_skipped(used) else ("at", "before")
    message = (
        f"The files of {trained.model!r} do not show at which token it was trained. Its reward is "
        f"read {now} a chat's final {last}. If the model's pad token in training was {pad}, as "
        f"under TRL and ms-swift, it must be read {other} that token: set "
        f'"pad_token_id": {likely} in the config.json of {full_model.model!r}. If the present '
        f'reading is right, set "{ENDING_KEY}": "{input_format.ending}" there.'
    )
    if adapter:
        message += " That file also applies to the base model and its other adapters."
    snapshot = resolve_snapshot(trained)
    if snapshot and snapshot.problem and trained != full_model:
        message += " The cache may lack its trainer's files, so first load it once with Hub access."
    yield message


def _check_bos(encoder: ChatEncoder, config: EngineConfig, trained: EngineConfig) -> Iterator[str]:
    full_model = find_base_model(config) or config
    is_chosen = config.bos != "tokenizer" or BOS_KEY in read_config_json(full_model)
    n_added = encoder.n_added_bos
    may_be_fsfairx = n_added < 0 and trained == full_model
    if is_chosen or not n_added or may_be_fsfairx or not is_saved_by_trainer(trained):
        return
    change = "get one that its template lacks" if n_added > 0 else "lose that of its template"
    yield (
        f"The files of {trained.model!r} do not show whether it was trained with a BOS token. "
        f"Chats {change}. If TRL trained it on messages, use --bos template (engine.bos in a "
        f'service). If the present reading is right, set "{BOS_KEY}": "tokenizer" in the '
        f"config.json of {full_model.model!r}."
    )


def _check_swift_arguments(encoder: ChatEncoder, trained: EngineConfig) -> Iterator[str]:
    arguments = read_swift_arguments(trained)
    system = arguments.get("system")
    if isinstance(system, str) and system.strip() not in encoder.render_sample():
        message = json.dumps({"role": "system", "content": system}, ensure_ascii=False)
        yield (
            f"ms-swift trained {trained.model!r} with a default system message, which is not added "
            f"here. To score as in training, begin each chat with {message}. If your chats have "
            'their system message already, set "system": null in its args.json.'
        )
    if arguments.get("new_special_tokens") and select_tokenizer_source(trained) is not trained:
        yield (
            f"ms-swift trained {trained.model!r} with new_special_tokens, but saved no tokenizer, "
            "so they are read as ordinary text. If your template or templated texts have them, "
            "serve the result of `swift export --adapters FOLDER --merge_lora true`."
        )
