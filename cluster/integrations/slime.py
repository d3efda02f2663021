"""A reward function for slime.

    --custom-rm-path cluster.integrations.slime.reward_func

The text of a sample is read with the template and stop tokens of the policy in `--hf-checkpoint`.
Its loss mask tells the environment's tokens from the policy's.
Its label reaches the service's rules as the fields `label` and `answer`. Do not set `--reward-key`.
With `--group-rm`, slime passes whole groups, which group rewards need.

The interface follows `async_rm` and `batched_async_rm` in slime/rollout/rm_hub/__init__.py, which
pass one sample or a list, and `Sample` in slime/utils/types.py.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import cache, lru_cache, partial
from itertools import pairwise
from typing import Any, Literal

import numpy as np

from cluster.calls.phase_mark import find_marked_phase, unwrap_label
from cluster.client.driver_variables import adopt_driver_variables
from cluster.data.converter import Converter
from cluster.data.fields import label_fields
from cluster.data.results import catch_invalid
from cluster.data.rollout import (
    decode_by_author,
    read_masked_rollout,
    read_rollout,
)
from cluster.data.text.generation import THINK
from cluster.data.trainer_values import OVERSIZED, PROMPT, SAMPLE, TEXT, UNSENT, add_trainer_rewards
from cluster.errors import ConfigError
from cluster.integrations.function_inputs import Offer, offer_to
from cluster.integrations.media import attach_media, needs_media, select_media
from cluster.integrations.policy_text import POLICY_VARIABLE, Sample, find_converter
from cluster.integrations.policy_tokens import decode_ids, restore_special_tokens
from cluster.integrations.samples import build_conversation, select_fields
from cluster.integrations.service import HookService, build_call_options, hook_service

logger = logging.getLogger(__name__)

SENT_ATTRIBUTES = (
    *("index", "group_index", "status", "response_length"),
    *("tokens", "loss_mask", "rollout_log_probs"),
)
"""What a function in the service can read of a sample, besides its plain attributes."""
MAX_ATTRIBUTE_CHARS = 2**16
"""A longer text is not a plain attribute, because it could make a request too large."""
MAX_ATTRIBUTE_BITS = 14_000
"""Python refuses to write much larger integers as text."""
SURROGATE = re.compile(r"[\ud800-\udfff]")
PROMPT_END_TOKENS = 64
"""How much of the prompt that the policy saw is decoded to find its prefill."""


async def reward_func(args: Any, samples: Any, *, trainer_rewards: Any = None, **_: Any) -> Any:
    """Return the reward of one slime sample, or a list of rewards for a list of samples.

    If you add the result to rewards of your own, pass their list as `trainer_rewards`.

    Raises:
        RewardError: A sample cannot be scored.
    """
    return await reward_func_of()(args, samples, trainer_rewards=trainer_rewards)


def reward_func_of(
    service: HookService | None = None,
    failed: float | Literal["raise"] = "raise",
    fields: Sequence[str] = (),
    policy: str | None = None,
) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Create a `reward_func` with custom settings. Assign it to a name in your own module.

    Args:
        service: The service to call. By default, it is found automatically; see
            `cluster.integrations.service`.
        failed: The reward to use for a sample that itself causes scoring to fail, for example by
            being too long. By default, the error is raised.
        fields: The keys of a sample's `metadata` to send to the service's rules, reward functions
            and judges.
        policy: The policy's Hub name or folder, instead of `--hf-checkpoint`. With "", the service
            reads the text.
    """

    async def reward_cluster(
        args: Any, samples: Any, *, trainer_rewards: Any = None, **_: Any
    ) -> Any:
        batch = samples if isinstance(samples, list) else [samples]
        adopt_driver_variables()
        default = os.environ.get(POLICY_VARIABLE, getattr(args, "hf_checkpoint", None))
        name = default if policy is None else policy
        client = service or hook_service()
        rows = [
            select_fields(each.metadata, fields) | label_fields(unwrap_label(each.label))
            for each in batch
        ]

        def read(sample: Any, row: Mapping[str, Any]) -> Any:
            chat = _read_sample(args, name, sample)
            media = select_media(getattr(sample, "multimodal_inputs", None))
            return attach_media(chat, media, client) if media and needs_media(client, row) else chat

        chats: list[Any] = await asyncio.to_thread(
            lambda: [catch_invalid(read, *pair) for pair in zip(batch, rows, strict=True)]
        )
        phase = find_marked_phase(each.metadata for each in batch)
        phase = phase or find_marked_phase(each.label for each in batch)
        sent = add_trainer_rewards(rows, trainer_rewards, len(batch))
        options = build_call_options(None, sent if any(sent) else None, phase=phase)
        options |= offer_to(client.score_async, lambda: [*map(_offer, batch)])
        if batch is samples and getattr(args, "group_rm", False):
            options["groups"] = [0] * len(batch)
        results = await client.score_async(chats, **options)
        rewards = client.columns.select(results, failed)
        return rewards if batch is samples else rewards[0]

    return reward_cluster


def _offer(sample: Any) -> Offer:
    label = unwrap_label(sample.label)
    metadata = sample.metadata
    columns = metadata if isinstance(metadata, Mapping) else {}
    named = {"label": label, "metadata": metadata, TEXT: sample.response, PROMPT: sample.prompt}
    return {"ground_truth": label, **columns, **named, SAMPLE: partial(_select_attributes, sample)}


def _select_attributes(sample: Any) -> dict[str, Any]:
    named = ("prompt", "response", "label", "metadata")
    others = {k: v for k, v in getattr(sample, "__dict__", {}).items() if k not in named}
    sent = {name: value for name, value in others.items() if _is_plain(value)}
    sent |= {name: getattr(sample, name) for name in SENT_ATTRIBUTES if hasattr(sample, name)}
    if "status" in sent:
        sent["status"] = getattr(sent["status"], "value", sent["status"])
    unsent = sorted(others.keys() - sent.keys())
    oversized = [name for name in unsent if isinstance(others[name], str)]
    return sent | {UNSENT: unsent, OVERSIZED: oversized}


def _is_plain(value: Any) -> bool:
    if isinstance(value, float | np.floating):
        return math.isfinite(value)
    if isinstance(value, str):
        return len(value) <= MAX_ATTRIBUTE_CHARS and not SURROGATE.search(value)
    if isinstance(value, int):
        return value.bit_length() <= MAX_ATTRIBUTE_BITS
    return value is None or isinstance(value, np.integer | np.bool_)


def _read_sample(args: Any, policy: str | None, sample: Any) -> Sample:
    converter = find_converter(policy)
    mask = list(sample.loss_mask or ())
    n_replies = sum(bool(a and not b) for a, b in pairwise(mask))
    if converter is None:
        _check_text_is_whole(args, sample)
        return build_conversation(sample.prompt, sample.response)
    is_text = isinstance(sample.prompt, str)
    prompt, messages = (sample.prompt, None) if is_text else ("", list(sample.prompt))
    ids = list(getattr(sample, "tokens", None) or ())
    n_prompt = len(ids) - (len(mask) or getattr(sample, "response_length", 0))
    if not ids or n_prompt < 0:
        return read_rollout(converter, prompt, sample.response, n_replies, messages)
    tokenizer = _load_tokenizer(getattr(args, "hf_checkpoint", None), policy or "")
    decode = partial(decode_ids, tokenizer)
    hides_replies = bool(mask) and not mask[0] and _has_environment(args, sample)
    if hides_replies:
        _warn_about_masked_start()
    if 0 < n_prompt < len(ids):
        if is_text:
            seen = decode(ids[max(n_prompt - PROMPT_END_TOKENS, 0) : n_prompt])
            prompt = _remove_unseen_prefill(converter, prompt, seen)
        else:
            prompt = decode(ids[:n_prompt])
    if hides_replies or n_replies:
        pieces = decode_by_author(decode, ids[n_prompt:], mask)
        return read_masked_rollout(converter, prompt, pieces, messages, hides_replies=hides_replies)
    written = restore_special_tokens(tokenizer, ids[n_prompt:], sample.response)
    return read_rollout(converter, prompt, written or sample.response, 0, messages)


def _check_text_is_whole(args: Any, sample: Any) -> None:
    """Raise ConfigError if only the token ids show what the policy wrote."""
    if getattr(args, "rollout_skip_special_tokens", False):
        loss = "--rollout-skip-special-tokens removes the tags of the reasoning"
    elif sample.loss_mask and _has_environment(args, sample):
        loss = "only the loss mask tells a tool's output from the policy's words"
    else:
        return
    raise ConfigError(
        f"slime's hook needs the policy's tokenizer, because {loss}; set `policy` to a tokenizer "
        "with the same vocabulary"
    )


@cache
def _warn_about_masked_start() -> None:
    logger.warning(
        "A tool's output may be scored as the policy's words, because the start of a rollout is "
        "masked, which hides any reply without turn markers there. To prevent this, do not pass "
        "--mask-offpolicy-in-partial-rollout."
    )


def _has_environment(args: Any, sample: Any) -> bool:
    """Return False if slime's own function generated `sample`, which is then one turn."""
    own = getattr(sample, "generate_function_path", None)
    return bool(own or getattr(args, "custom_generate_function_path", True))


def _remove_unseen_prefill(converter: Converter, prompt: str, seen: str) -> str:
    """Remove a prefill that the policy did not see, because its prompt was formatted again."""
    prefill = converter.policy.find_prefill(prompt) if converter.policy else ""
    is_unseen = prefill.strip() == THINK and not seen.rstrip().endswith(THINK)
    return prompt.removesuffix(prefill) if is_unseen else prompt


@lru_cache(maxsize=4)
def _load_tokenizer(checkpoint: str | None, policy: str) -> Any:
    """Return the tokenizer of slime's ids, which is the checkpoint's even if `policy` differs."""
    from cluster.encoding.policy import load_policy_tokenizer

    try:
        return load_policy_tokenizer(checkpoint or policy)
    except ConfigError:
        return load_policy_tokenizer(policy)
