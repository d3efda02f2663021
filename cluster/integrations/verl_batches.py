"""Reads the rollouts of a step from verl's batch, and writes their rewards back.

A rollout has what `AgentLoopWorker._compute_score` of verl 0.10 passes to a reward manager, so
its reward is the same as with `verl_plus`.
"""
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from cluster.errors import ConfigError
from cluster.integrations.verl_step import Rollout, StepRewards

ScoreStep = Callable[[Sequence[Rollout]], StepRewards]
INFO = "reward_extra_info"
_OUTPUT_FIELDS = ("prompts", "responses", "rm_scores", "num_turns", "extra_fields")
_TRAINING_FIELDS = frozenset(
    {"input_ids", "position_ids", "response_mask", "loss_mask", "rollout_log_probs", "metrics"}
    | {"routed_experts", "teacher_ids", "teacher_logprobs"}
    | {"rollout_topk_ids", "rollout_topk_log_probs", "rollout_support_complete"}
    | {"multi_modal_inputs", "mm_processor_kwargs", "mm_processor_output"}
)
"""What else verl stores for a rollout. The remaining fields are the dataset's columns."""


def score_in_queue(batch: Any, score: ScoreStep) -> dict[str, float]:
    """Score a batch in the newer trainer's queue, and return the metrics.

    As in verl, the last output of an agent loop is scored, and all its outputs get that reward.
    """
    import torch
    import transfer_queue
    from verl.utils.tensordict_utils import get_tensordict

    episodes = _list_episodes(batch)
    if not episodes:
        return {}
    keys = [key for episode in episodes for key in episode]
    rows = dict(zip(keys, _fetch_rows(keys, batch.partition_id), strict=True))
    scored = score([_read_row(rows[episode[-1]], episode[-1]) for episode in episodes])
    rewards = []
    extras = []
    for episode, reward, added in zip(episodes, scored.rewards, scored.keys, strict=True):
        for key in episode:
            rewards.append(rows[key]["rm_scores"].clone())
            _set_total(rewards[-1], reward)
            extra = rows[key].get("extra_fields") or {}
            extras.append({**extra, INFO: added | extra.get(INFO, {})})
    nested = torch.nested.as_nested_tensor(rewards, layout=torch.jagged)
    fields = get_tensordict({"rm_scores": nested, "extra_fields": extras})
    transfer_queue.kv_batch_put(keys=keys, partition_id=batch.partition_id, fields=fields)
    return scored.metrics


def _list_episodes(batch: Any) -> list[list[str]]:
    """Return the keys of each agent loop's outputs, in order."""
    pairs = zip(batch.keys, batch.tags, strict=True)
    keys = [key for key, tag in pairs if not tag.get("is_padding")]
    episodes = defaultdict(list)
    for key in sorted(keys, key=_parse_key):
        episodes[_parse_key(key)[:2]].append(key)
    return list(episodes.values())


def _parse_key(key: str) -> tuple[str, int, int]:
    """Return the prompt's id, the rollout's number and the output's number."""
    group, *numbers = key.rsplit("_", 2)
    if len(numbers) != 2:
        return key, 0, 0
    return group, int(numbers[0]), int(numbers[1])


def _fetch_rows(keys: list[str], partition: str) -> list[dict[str, Any]]:
    import transfer_queue
    from tensordict import NonTensorData

    stored = transfer_queue.get_client().kv_retrieve_meta(keys=keys, partition_id=partition)
    _require_own_reward("rm_scores" in stored.field_names)
    names = [name for name in stored.field_names if name not in _TRAINING_FIELDS]
    data = transfer_queue.kv_batch_get(keys=keys, partition_id=partition, select_fields=names)
    rows: list[dict[str, Any]] = [{} for _ in keys]
    for name in names:
        for row, value in zip(rows, data[name], strict=True):
            row[name] = value.data if isinstance(value, NonTensorData) else value
    return rows


def _read_row(row: Mapping[str, Any], key: str) -> Rollout:
    columns = {name: value for name, value in row.items() if name not in _OUTPUT_FIELDS}
    extra = row.get("extra_fields") or {}
    columns["tool_extra_fields"] = {name: value for name, value in extra.items() if name != INFO}
    columns["__num_turns__"] = int(row.get("num_turns", 0))
    group = str(row.get("uid", _parse_key(key)[0]))
    return _build_rollout(row["prompts"], row["responses"], columns, group, row["rm_scores"])


def score_in_place(prompts: Any, outputs: Any, n_rows: int, score: ScoreStep) -> dict[str, float]:
    """Score the first `n_rows` outputs of the older trainer, and return the metrics."""
    _require_own_reward(outputs.batch.get("rm_scores", None) is not None)
    own_keys = outputs.meta_info.get("reward_extra_keys", [])
    rollouts = [_read_item(prompts[i], outputs[i], own_keys) for i in range(n_rows)]
    scored = score(rollouts)
    token_rewards = outputs.batch["rm_scores"]
    for i, (rollout, reward) in enumerate(zip(rollouts, scored.rewards, strict=True)):
        length = len(rollout.batch["responses"]) or None  # verl then uses the last position.
        _set_total(token_rewards[i, :length], reward)
    # A batch may store only what is assigned to it. A locked TensorDict already has the edits.
    if not getattr(outputs.batch, "is_locked", False):
        outputs.batch["rm_scores"] = token_rewards
    new_keys = [key for key in scored.keys[0] if key not in own_keys]
    for key in new_keys:
        values = [each[key] for each in scored.keys]
        outputs.non_tensor_batch[key] = np.resize(values, len(outputs))
    outputs.meta_info["reward_extra_keys"] = [*own_keys, *new_keys]
    return scored.metrics


def _read_item(prompt: Any, output: Any, own_keys: Sequence[str]) -> Rollout:
    tensors = output.batch
    mask = tensors["attention_mask"].bool()
    width = len(tensors["prompts"])
    others = {INFO, "__num_turns__", "multi_modal_inputs", *own_keys}
    columns = dict(prompt.non_tensor_batch)
    columns["__num_turns__"] = output.non_tensor_batch["__num_turns__"]
    # A batch has None for each extra field that only other rollouts have.
    columns["tool_extra_fields"] = {
        name: value
        for name, value in output.non_tensor_batch.items()
        if name not in others and value is not None
    }
    prompt_ids = tensors["prompts"][mask[:width]]
    response_ids = tensors["responses"][mask[width:]]
    group = str(columns["uid"])
    return _build_rollout(prompt_ids, response_ids, columns, group, tensors["rm_scores"])


def _build_rollout(
    prompt: Any, response: Any, columns: dict[str, Any], group: str, token_rewards: Any
) -> Rollout:
    lengths = {"prompt_len": len(prompt), "response_len": len(response)}
    tensors = {"prompts": prompt, "responses": response}
    return Rollout(tensors, columns | lengths, group, float(token_rewards.sum()))


def _set_total(token_rewards: Any, total: float) -> None:
    """Change the last token's reward, so that all of them sum to `total`."""
    token_rewards[-1] = total - float(token_rewards[:-1].sum())


def _require_own_reward(is_present: bool) -> None:
    if not is_present:
        raise ConfigError(
            "a rollout has no `rm_scores` to which the service's total could be added; make the "
            "custom agent loop manager call verl's reward workers, as the built-in one does"
        )
