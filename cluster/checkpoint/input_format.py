"""Input format of a checkpoint: the BOS tokens and the last token that it was trained with.

Training frameworks tokenize the same chat differently, and a head is meaningful only at the token
at which it was trained. The framework is recognized by the files that it saves. Keys in
config.json, or in an adapter's reward_format.json, override what is recognized.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, Literal, get_args

from cluster.checkpoint.checkpoint import load_config
from cluster.checkpoint.frameworks import (
    ADAPTER_FORMAT,
    Framework,
    detect_framework,
    read_swift_arguments,
    read_train_manifest,
)
from cluster.checkpoint.head_detection import (
    has_own_head,
    is_headless,
    is_token_classifier,
    resolve_custom_head,
)
from cluster.checkpoint.heads.heads import Head
from cluster.checkpoint.model_files import (
    find_base_model,
    find_file,
    is_encoder,
    read_json_file,
    select_tokenizer_source,
)
from cluster.checkpoint.swift_formats import SwiftFormat, find_swift_format
from cluster.checkpoint.tensor_names import get_head_layer_name
from cluster.config import EngineConfig
from cluster.errors import ModelRefused
from cluster.types import BosPolicy

BOS_KEY = "reward_cluster_bos"
"""The key in config.json that records how BOS tokens were handled when the model was trained. Its
value is one of the choices of the `engine.bos` setting."""
ENDING_KEY = "reward_cluster_ending"
"""The key in config.json that records the `Ending` with which the model was trained."""
SYSTEM_KEY = "reward_cluster_system"
"""The key in config.json that records the system message of training's chats that had none."""
SKIPS_PADDING_KEY = "reward_cluster_skips_padding"
"""The key in an adapter's reward_format.json that is true if its head reads a chat before the
base's pad token, with which the chat ends."""
Ending = Literal["template", "no-newline", "eos"]
"""How a rendered chat ends. `template` leaves it unchanged, and `no-newline` removes its final
newlines. `eos` then also appends a space and the EOS token, unless the text ends with that token.
"""
PadSource = Literal["config", "tokenizer", "tokenizer-or-eos"]
"""Where the pad token of a model's training is recorded. An adapter has no config.json."""

_SWIFT_TEMPLATES_WITHOUT_NEWLINE = ("gemma", "gemma3_text", "gemma3_vision", "gemma3n")
_SWIFT_3_11_ARGUMENT = "packing_num_proc"
"""An argument that ms-swift saves since 3.11. Version 3 does not save its version number."""
_HEADS_READ_BY_MASK = ("v_head.summary", "score_head", "regression_head")
"""The heads of TRL, LLaMA-Factory, GRM, Beaver and UltraRM, whose code finds the last token by the
attention mask."""


@dataclass(frozen=True, slots=True)
class InputFormat:
    """How a model's input differs from the text that its chat template renders.

    Attributes:
        bos: Which BOS tokens a chat gets, as in the `engine.bos` setting.
        ending: How the rendered text ends.
        skips_padding: Whether the reward is read at the last token that is not the pad token, as in
            Transformers' sequence classifiers. Otherwise it is read at the chat's last token, even
            if that token is also the pad token.
        pad_source: Where that pad token is found. Adapters that differ only in it can share a base.
        system: The system message of chats that have none, or "".
        swift: The text on which ms-swift trained, unless `engine.chat_template` replaces it.
    """

    bos: BosPolicy = "tokenizer"
    ending: Ending = "template"
    skips_padding: bool = True
    pad_source: PadSource = field(default="config", compare=False)
    system: str = ""
    swift: SwiftFormat | None = None

    def select_pad_id(self, pad_id: int | None, eos_id: int | None) -> int | None:
        """Return which of a tokenizer's ids the training padded with, or None if it is unknown."""
        if self.pad_source == "tokenizer-or-eos" and pad_id is None:
            return eos_id
        return None if self.pad_source == "config" else pad_id


def find_head_owner(config: EngineConfig, adapter: EngineConfig | None = None) -> EngineConfig:
    """Return the checkpoint that has the head of `config.model`, or of `adapter` on top of it."""
    base = find_base_model(config)
    adapter = adapter or (config if base else None)
    return adapter if adapter and has_own_head(adapter) else base or config


def resolve_input_format(config: EngineConfig, adapter: EngineConfig | None = None) -> InputFormat:
    """Return the input format of `config.model`, or that of `adapter` on top of it.

    In order of precedence, it comes from `config.bos`, from the keys in the adapter's
    reward_format.json or else the full model's config.json, and from the framework that trained
    the reward head.

    Raises:
        ModelRefused: One of those keys has an invalid value.
    """
    full_model = find_base_model(config) or config
    trained = find_head_owner(config, adapter)
    head = resolve_custom_head(trained if trained is adapter else config)
    detected = InputFormat() if is_encoder(config) else _detect(trained, head)
    record = (full_model, "config.json")
    if find_file(trained, ADAPTER_FORMAT):
        record = (trained, ADAPTER_FORMAT)
        # By default its training has skipped no token, whichever token its base model pads with.
        skipped = read_json_file(*record).get(SKIPS_PADDING_KEY, False)
        detected = replace(detected, skips_padding=bool(skipped))
    bos = config.bos
    if bos == "tokenizer":
        bos = _read_choice(*record, BOS_KEY, BosPolicy, detected.bos)
    ending = _read_choice(*record, ENDING_KEY, Ending, detected.ending)
    if head and (head.at or head.closing or head.steps or head.lines):
        ending = "template"  # The head's description says where it is read.
    skips_padding = detected.skips_padding and ending != "eos"
    input_format = replace(detected, bos=bos, ending=ending, skips_padding=skips_padding)
    if skips_padding and head is None:
        return replace(input_format, pad_source=_find_pad_source(trained))
    return input_format


def resolve_bos_policy(config: EngineConfig) -> BosPolicy:
    """Return `config.bos`, or the policy of the model's training if that setting is the default."""
    return resolve_input_format(config).bos


def _detect(config: EngineConfig, head: Head | None) -> InputFormat:
    """Return the input format of the framework that saved `config.model` with the head `head`."""
    first_layer = head.layers[0] if head and head.layers else get_head_layer_name(config)
    skips_padding = not (
        is_token_classifier(config)
        or first_layer.startswith(_HEADS_READ_BY_MASK)
        or (head and (head.tokens or head.closing))
    )
    framework = detect_framework(config)
    # Another trainer keeps this key if it starts from a model of `train`, but does not apply it.
    record = ADAPTER_FORMAT if find_file(config, ADAPTER_FORMAT) else "config.json"
    system = read_json_file(config, record).get(SYSTEM_KEY) or ""
    if framework is Framework.TRAIN:
        # It inherits the files of its starting model. Any other format is in its config.json.
        return InputFormat(_find_train_bos(config, head), "template", skips_padding, system=system)
    if framework is Framework.SWIFT:
        return replace(_detect_swift(config), skips_padding=skips_padding)
    if framework in (Framework.TOKEN_CLASSIFIER, Framework.LLAMA_FACTORY, Framework.TRL):
        return InputFormat("template", "template", skips_padding)
    if framework is Framework.OPENRLHF:
        return InputFormat("template", "eos", skips_padding)
    return InputFormat(skips_padding=skips_padding, system=system)


def _detect_swift(config: EngineConfig) -> InputFormat:
    arguments = read_swift_arguments(config)
    swift = None if config.chat_template else find_swift_format(arguments)
    return InputFormat(
        bos="template" if swift and not swift.adds_special_tokens else "tokenizer",
        ending=_find_swift_ending(arguments),
        system=arguments.get("system") or "",
        swift=swift,
    )


def _find_train_bos(config: EngineConfig, head: Head | None) -> BosPolicy:
    """Return the BOS policy of a model from `train` whose config.json records none."""
    if head and head.bos != "tokenizer":
        return "template"
    manifest = read_train_manifest(config)
    bos: BosPolicy = manifest["default_bos"] if manifest.get("bos") == "tokenizer" else "tokenizer"
    return bos


def _find_pad_source(trained: EngineConfig) -> PadSource:
    """Return where the trainer of a plain `score` head took its pad token from."""
    framework = detect_framework(trained) if find_base_model(trained) else None
    if framework is Framework.SWIFT:
        return "tokenizer-or-eos"
    if framework is Framework.TRL and select_tokenizer_source(trained) is trained:
        return "tokenizer"
    if trained.pad_token != "tokenizer" or is_encoder(trained) or is_headless(trained):
        return "config"
    saved = getattr(load_config(trained).get_text_config(), "pad_token_id", None)
    return "tokenizer-or-eos" if saved is None else "tokenizer"


def _find_swift_ending(arguments: dict[str, Any]) -> Ending:
    """Return the ending of the ms-swift run with these `arguments`, which uses its own templates.

    Those for Gemma 1 to 3 omit the newline after the last turn. Before 3.10.2, all of them did.
    """
    omits_newline = arguments["template_backend"] == "swift" and (
        arguments.get("template") in _SWIFT_TEMPLATES_WITHOUT_NEWLINE
        or not {_SWIFT_3_11_ARGUMENT, "swift_version"} & arguments.keys()
    )
    return "no-newline" if omits_newline else "template"


def _read_choice(config: EngineConfig, file: str, key: str, choices: Any, default: str) -> Any:
    """Return the value of `key` in `file`, which must be in the Literal type `choices`."""
    value = read_json_file(config, file).get(key, default)
    if value not in get_args(choices):
        raise ModelRefused(
            f"{key} in the {file} of {config.model!r} must be one of "
            f"{', '.join(get_args(choices))}, got {value!r}"
        )
    return value
