"""Resuming a run after an upgrade has changed defaults, token ids or rewards.

The scoring version is a number that increases when a release changes some rewards. A run's manifest
(made_from.json) keeps the one that the run began with. `migrate` says what else held back then, and
the functions here apply that to the run's settings, prompts and reward model.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

from cluster.checkpoint import resolve_custom_head
from cluster.config import EngineConfig
from cluster.data.files.groups import Prompt
from cluster.encoding.encoder import ChatEncoder
from cluster.offline.manifest import is_commit, read_manifest
from cluster.offline.runs import Say
from cluster.types import Encoding, Message

C = TypeVar("C")
PROBE_PROMPT: list[Message] = [{"role": "user", "content": "Hi"}]


def report_version_change(unit: str, n_done: int, stored: int, current: int, say: Say) -> None:
    """Tell the user if a training run resumes with scoring code that may give other rewards.

    `unit` is what the run counts, such as "step", and `n_done` is how many are finished.
    """
    if stored != current:
        say(
            "This run resumes with a release that computes some rewards differently. Results up "
            f"to {unit} {n_done} used scoring version {stored} and are kept. Later {unit}s use "
            f"version {current}. No {unit} mixes the two, but the reward curve may shift. No "
            "action is needed."
        )


def list_reread_keys(
    folder: Path, key: str, digests: Any, prompts: Iterable[Prompt], say: Say
) -> list[str]:
    """Return `[key]` if the digests of a run's prompts may differ only because of an upgrade.

    Templated text and tool calls were read differently at first, so the same file can give other
    messages. The manifest then gets the new digests, which are checked from the next resume on.
    """
    manifest = read_manifest(folder)
    if manifest.get(key, digests) == digests or manifest["has_current_prompts"]:
        return []
    if not any(prompt.is_converted for prompt in prompts):
        return []
    say(
        "WARNING: This run began in a release that read templated prompts and tool calls "
        "differently, so its prompts cannot be compared with today's. It continues with the "
        "prompts as they are read now. If you have changed the dataset, start a new run."
    )
    return [key]


def restore_section_values(config: C, manifest: Mapping[str, Any], name: str, say: Say) -> C:
    """Return `config` with the nested settings that the run actually used.

    Under `resets_sections`, the config file that began the run gave other values than it does
    today, which would prevent resuming.

    Args:
        config: The settings of the algorithm, such as a `RaftConfig`.
        manifest: The run's manifest, or {} for a new run.
        name: The key of `config` in the run's settings, for messages.
        say: Receives a line for each restored value.
    """
    if not manifest.get("resets_sections"):
        return config
    restored: Any = config
    defaults = type(restored)()
    for outer in fields(restored):
        section: Any = getattr(restored, outer.name)
        for field in fields(section) if is_dataclass(section) else ():
            default = getattr(getattr(defaults, outer.name), field.name)
            stored = manifest.get(outer.name, {}).get(field.name, default)
            if getattr(section, field.name) == default != stored == field.default:
                key = f"{name}.{outer.name}.{field.name}"
                say(
                    f"Resuming with the stored value {stored} of `{key}` instead of {default}, "
                    f"because the run began in a release that defaulted to {stored}. No action is "
                    "needed."
                )
                section = replace(section, **{field.name: stored})
        restored = replace(restored, **{outer.name: section})
    result: C = restored
    return result


def restore_commit(config: EngineConfig, made_by: Mapping[str, Any]) -> EngineConfig:
    """Keep an unpinned Hub model at the commit that a run began with, even if `main` has moved."""
    commit = str(made_by.get("revision")).removesuffix(f"+{config.quantization}")
    if config.revision is None and made_by.get("model") == config.model and is_commit(commit):
        return replace(config, revision=commit)
    return config


def restore_reward_ids(config: EngineConfig, manifest: Mapping[str, Any], say: Say) -> EngineConfig:
    """Return the settings under which the reward model keeps the token ids of the run.

    The run's `default_bos` is set if it changes the ids of this model, so that the rewards stay
    comparable. It did not apply if the reward head has its own BOS policy.
    """
    if manifest.get("default_bos") != "strip":
        return config
    head = resolve_custom_head(config)
    if config.bos != "tokenizer" or (head and head.bos != "tokenizer"):
        return config
    stripped = replace(config, bos="strip")
    if have_same_ids(ChatEncoder.load(config), ChatEncoder.load(stripped)):
        return config
    say(
        "This run began in a release that deleted the chat template's BOS tokens. Resuming with "
        "`reward.bos: strip`, so that the reward model keeps the token ids that this run began "
        "with. No action is needed."
    )
    return stripped


def have_same_ids(first: ChatEncoder, second: ChatEncoder) -> bool:
    """Return whether two encoders produce the same ids for a single-turn and a multi-turn chat."""
    chat: list[Message] = [*PROBE_PROMPT, {"role": "assistant", "content": "Hello"}]

    def encode(encoder: ChatEncoder) -> Sequence[object]:
        results = encoder.encode_all([chat, chat * 2])
        return [
            one.input_ids.tolist() if isinstance(one, Encoding) else str(one) for one in results
        ]

    return encode(first) == encode(second)
