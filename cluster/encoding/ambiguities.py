"""Refusal of a model whose files and settings leave open what it read in training."""

from __future__ import annotations

from cluster.checkpoint import load_config
from cluster.checkpoint.frameworks import (
    Framework,
    detect_framework,
    is_saved_by_trainer,
    list_unsaved_tokens,
    read_swift_arguments,
)
from cluster.checkpoint.head_detection import has_own_head, is_headless, resolve_custom_head
from cluster.checkpoint.input_format import (
    BOS_KEY,
    ENDING_KEY,
    find_head_owner,
    resolve_input_format,
)
from cluster.checkpoint.model_files import (
    find_base_model,
    is_encoder,
    is_from_hub,
    read_config_json,
    resolve_snapshot,
    select_tokenizer_source,
)
from cluster.checkpoint.swift_formats import find_swift_format
from cluster.config import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.images.processor import ImageProcessor
from cluster.encoding.images.trained_size import require_known_size
from cluster.encoding.trained_padding import read_chat_end
from cluster.errors import ModelRefused

_LLAMA_DATE = "Today Date:"
"""Part of the system message that the templates of Llama 3.1 to 3.3 write in every chat."""
_SERVE_ALONE = "serve it in a separate service, as its engine.model"


def require_trained_input(
    encoder: ChatEncoder, config: EngineConfig, adapter: EngineConfig | None = None
) -> None:
    """Raise ModelRefused if the input of `config.model`, or of `adapter`, could be unlike training.

    Args:
        encoder: The encoder of `config.model`, which also encodes the chats of its adapters.
    """
    has_head = has_own_head(adapter) if adapter else not is_headless(config)
    if is_encoder(config) or not has_head:
        return
    if encoder.images and not encoder.images.processor.is_tiled:
        require_known_size(adapter or config, encoder.images.processor.token_side)
    if adapter:
        _check_shared_encoder(encoder, config, adapter)
    trained = find_head_owner(config, adapter)
    framework = detect_framework(trained)
    # A published model follows its own files, as its users' code does.
    is_published = is_from_hub(trained) and find_base_model(trained) is None
    if is_published or framework is Framework.TRAIN:
        return
    _check_template(encoder, config, trained)
    is_plain = resolve_custom_head(adapter or config) is None
    if is_plain and resolve_input_format(config, adapter).skips_padding:
        _check_padding(encoder, config, adapter)
        if framework is None:
            _check_bos(encoder, config, trained)


def _check_shared_encoder(
    encoder: ChatEncoder, config: EngineConfig, adapter: EngineConfig
) -> None:
    """Refuse an adapter whose trainer changed the input in a way that its base's encoder lacks."""
    own = resolve_input_format(config, adapter)
    shared = resolve_input_format(config)
    if own.bos == "template" and shared.bos == "tokenizer" and encoder.n_added_bos:
        raise ModelRefused(
            f"{adapter.model!r} was trained with the BOS tokens of the chat template, so it "
            "encodes chats differently from its base model; use --bos template (engine.bos in a "
            f"service), which also applies to the base and its other adapters, or {_SERVE_ALONE}"
        )
    if own.system != shared.system and own.system not in encoder.render_sample():
        raise ModelRefused(
            f"{adapter.model!r} was trained with another default system message than its base "
            f"model (`system` in ms-swift's args.json); {_SERVE_ALONE}"
        )
    if list_unsaved_tokens(adapter):
        raise ModelRefused(
            f"{adapter.model!r} was trained with new_special_tokens, which its base model lacks; "
            f"{_SERVE_ALONE}"
        )
    if encoder.images and not encoder.images.processor.is_tiled:
        size = ImageProcessor(adapter).backend.size
        if size != encoder.images.processor.backend.size:
            raise ModelRefused(
                f"{adapter.model!r} was trained on images of another size than its base model "
                f"reads; set `engine.image_processor: {{min_pixels: {size.shortest_edge}, "
                f"max_pixels: {size.longest_edge}}}`, which also applies to the base and its other "
                f"adapters, or {_SERVE_ALONE}"
            )


def _check_template(encoder: ChatEncoder, config: EngineConfig, trained: EngineConfig) -> None:
    """Refuse a model whose trainer has templates of its own, unless its text is reproduced."""
    if config.chat_template:
        return
    framework = detect_framework(trained)
    arguments = read_swift_arguments(trained)
    is_own = framework is Framework.SWIFT and arguments["template_backend"] == "swift"
    if is_own and arguments.get("template") and find_swift_format(arguments) is None:
        raise ModelRefused(
            f"{trained.model!r} was trained with ms-swift's own template "
            f"{arguments['template']!r}, whose text is not known here; pass the training format as "
            "--chat-template (engine.chat_template in a service). That can be the model's "
            "chat_template.jinja, if it writes a chat like the [INPUT] in the log of the training"
        )
    if framework is Framework.LLAMA_FACTORY and _LLAMA_DATE in encoder.render_sample():
        raise ModelRefused(
            f"the chat template of {trained.model!r} writes a dated system message, which "
            f"{framework}'s own template llama3 does not; pass the training format as "
            "--chat-template (engine.chat_template in a service). TRL ships Llama 3's as "
            "trl/chat_templates/llama3.jinja"
        )


def _check_padding(
    encoder: ChatEncoder, config: EngineConfig, adapter: EngineConfig | None
) -> None:
    full_model = find_base_model(config) or config
    if config.pad_token != "auto" or ENDING_KEY in read_config_json(full_model):
        return
    has_other_tokenizer = adapter and select_tokenizer_source(adapter) is adapter
    end = read_chat_end(config, adapter) if has_other_tokenizer else encoder.chat_end
    if resolve_input_format(config, adapter).select_pad_id(end.pad_id, end.eos_id) is not None:
        return
    used = _read_pad_id(config)
    likely = next((id_ for id_ in (end.pad_id, used, end.eos_id) if id_ is not None), None)
    if likely is None or end.count_skipped(likely) == end.count_skipped(used):
        return
    trained = find_head_owner(config, adapter)
    if used is not None and trained == full_model and is_saved_by_trainer(trained):
        return  # The trainer has saved the config that it used.
    last, pad = encoder.decode_tokens([end.ids[-1], likely])
    by_config, by_tokenizer = ("before", "at") if end.count_skipped(used) else ("at", "before")
    message = (
        f"the files of {trained.model!r} do not show at which token it was trained; set "
        f"--pad-token (engine.pad_token in a service). Use `tokenizer` if the model's pad token in "
        f"training was {pad}, as under TRL and ms-swift: the reward is then read {by_tokenizer} a "
        f"chat's final {last}. Use `config` to read it {by_config} that token, as Transformers "
        "does with this config.json. For `train`, write the pad_token_id of its training into "
        f'config.json instead, with "{ENDING_KEY}": "template"'
    )
    snapshot = resolve_snapshot(trained)
    if snapshot and snapshot.problem:
        message += ". The cache may lack its trainer's files, so first load it once with Hub access"
    raise ModelRefused(message)


def _check_bos(encoder: ChatEncoder, config: EngineConfig, trained: EngineConfig) -> None:
    full_model = find_base_model(config) or config
    is_chosen = config.bos != "tokenizer" or BOS_KEY in read_config_json(full_model)
    n_added = encoder.n_added_bos
    if is_chosen or not n_added:
        return
    # Training needs a pad token, so a config without one is that of a merged adapter's base.
    is_merged = trained == full_model and _read_pad_id(config) is None
    may_be_fsfairx = n_added < 0 and trained == full_model
    if not is_merged and (may_be_fsfairx or not is_saved_by_trainer(trained)):
        return
    by_template, by_tokenizer = ("without", "with") if n_added > 0 else ("with", "without")
    raise ModelRefused(
        f"the files of {trained.model!r} do not show whether it was trained with a BOS token; set "
        "--bos (engine.bos in a service). Use `template` if it was trained on the ids of "
        f"apply_chat_template, {by_template} a BOS. Use `strip` if the tokenizer was called on the "
        f"rendered text, {by_tokenizer} one"
    )


def _read_pad_id(config: EngineConfig) -> int | None:
    return getattr(load_config(config).get_text_config(), "pad_token_id", None)
