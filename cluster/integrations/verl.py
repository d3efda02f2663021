"""Reward functions for verl (`reward.custom_reward_function`).

    reward.custom_reward_function.path=pkg://cluster.integrations.verl
    reward.custom_reward_function.name=compute_score

verl passes the response to a reward function, but not the prompt. The data preparation must store
the prompt in `extra_info`, as messages or text. `reward_kwargs` sets the keyword arguments of
`compute_score`.

Use `compute_score` with the reward managers naive, dapo, gdpo and rate_limited,
`compute_score_sync` with remote, and `compute_score_batch` with batch (verl before 0.8).

The interface follows verl 0.9: `run_single` in verl/experimental/reward_loop/reward_manager/, and
`get_custom_reward_fn` in verl/trainer/ppo/reward.py.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypedDict, cast

from cluster.data.results import Failed, catch_invalid, valid_items, with_errors
from cluster.data.trainer_messages import extract_tool_results, roles_alternate, split_decoded_turns
from cluster.errors import InvalidInput, RewardError
from cluster.integrations.samples import build_conversation, select_fields
from cluster.integrations.service import URL_VARIABLE, HookService, hook_service
from cluster.types import Conversation, Message, Score

PROMPT_KEYS = ("prompt", "question")


class ScoreDict(TypedDict):
    """The dict that `compute_score` returns to verl for one sample.

    `score` is the total reward. Each reward that is named in the `components` argument adds a key.

    verl logs every key and requires the same keys for all samples. The component keys can be used
    in verl's `gdpo_reward_keys` setting.
    """

    score: float


async def compute_score(
    data_source: str,
    solution_str: str,
    ground_truth: Any = None,
    extra_info: Mapping[str, Any] | None = None,
    *,
    reward_router_address: str | None = None,
    reward_model_tokenizer: Any = None,
    prompt_key: str | None = None,
    failed: float | Literal["raise"] = "raise",
    url: str | None = None,
    app: str | None = None,
    key: str | None = None,
    components: Sequence[str] = (),
    fields: Sequence[str] = (),
    split_turns: bool = True,
) -> ScoreDict:
    """Score one response for verl's reward loop.

    Concurrent samples are batched and share the computation of their prompts. Scores are
    batch-invariant with the default numerics.

    Args:
        data_source: The sample's dataset name.
        solution_str: The decoded response.
        ground_truth: The sample's reference.
        extra_info: The sample's metadata, which must include the prompt.
        reward_router_address: Used as the service's address, unless `url`, `app` or
            `REWARD_CLUSTER_URL` is set.
        reward_model_tokenizer: Ignored.
        prompt_key: The key of the prompt in `extra_info`. Defaults to `prompt`, then `question`.
        failed: The reward to use for a sample that itself causes scoring to fail, for example by
            being too long. By default, the error is raised.
        url: The URL of the service; see `HookService`.
        app: The name of the Serve application; see `HookService`.
        key: The API key.
        components: Names of entries in the service's `rewards` config to return alongside the
            total.
        fields: The values to send to the service's rule-based rewards, custom reward functions and
            LLM judges: `data_source`, `ground_truth`, or keys of `extra_info`.
        split_turns: Whether to split a multi-turn rollout into turns, or score it as one response.
    """
    service = _get_service(url, app, key, reward_router_address)
    chats = [catch_invalid(_build_chat, solution_str, extra_info, prompt_key, split_turns)]
    rows = _build_field_options(fields, chats, [data_source], [ground_truth], [extra_info])
    valid: list[Conversation] = valid_items(chats)
    results = with_errors(chats, await service.score_async(valid, **rows) if valid else [])
    return _build_score_dicts(service, results, failed, components)[0]


def compute_score_sync(*args: Any, **kwargs: Any) -> ScoreDict:
    """Run `compute_score` for `reward_manager: remote`, whose processes have no event loop."""
    return asyncio.run(compute_score(*args, **kwargs))


def compute_score_batch(
    data_sources: Sequence[str],
    solution_strs: Sequence[str],
    ground_truths: Sequence[Any] | None = None,
    extra_infos: Sequence[Mapping[str, Any] | None] | None = None,
    *,
    reward_router_address: str | None = None,
    reward_model_tokenizer: Any = None,
    prompt_key: str | None = None,
    failed: float | Literal["raise"] = "raise",
    url: str | None = None,
    app: str | None = None,
    key: str | None = None,
    components: Sequence[str] = (),
    fields: Sequence[str] = (),
    split_turns: bool = True,
) -> list[ScoreDict]:
    """Score all responses of a step in one call (`reward_manager: batch`). See `compute_score`."""
    service = _get_service(url, app, key, reward_router_address)
    infos = [None] * len(solution_strs) if extra_infos is None else extra_infos
    chats = [
        catch_invalid(_build_chat, text, info, prompt_key, split_turns)
        for text, info in zip(solution_strs, infos, strict=True)
    ]
    truths = [None] * len(solution_strs) if ground_truths is None else ground_truths
    rows = _build_field_options(fields, chats, data_sources, truths, infos)
    valid: list[Conversation] = valid_items(chats)
    results = with_errors(chats, service.score(valid, **rows) if valid else [])
    return _build_score_dicts(service, results, failed, components)


def _get_service(
    url: str | None, app: str | None, key: str | None, router: str | None
) -> HookService:
    if url is None and app is None and router is not None and not os.environ.get(URL_VARIABLE):
        url = router if "://" in router else f"http://{router}"
    return hook_service(url, app, key)


def _build_chat(
    response: str, info: Mapping[str, Any] | None, prompt_key: str | None, split_turns: bool
) -> Conversation:
    keys = PROMPT_KEYS if prompt_key is None else (prompt_key,)
    prompt = next((info[key] for key in keys if info and info.get(key) is not None), None)
    if prompt is None:
        raise InvalidInput(
            f"extra_info has no {' or '.join(map(repr, keys))}, and verl does not pass the "
            "prompt to reward functions; store it in extra_info during data preparation, or set "
            "prompt_key in reward_kwargs"
        )
    # verl counts the prompt as one turn.
    n_turns = int((info or {}).get("num_turns") or 2) - 1
    completion = _split_rollout(response, n_turns) if split_turns and n_turns > 1 else response
    return build_conversation(prompt if isinstance(prompt, str) else list(prompt), completion)


def _split_rollout(text: str, n_turns: int) -> list[Message]:
    """Split a decoded multi-turn rollout into messages at its role names.

    Raises:
        InvalidInput: The result does not have the `n_turns` turns that verl reported, for example
            because the policy wrote a role name into its response.
    """
    turns = split_decoded_turns(f"assistant\n{text}")
    # Llama writes one turn per tool result, where verl counts one for all parallel calls.
    counted = [
        turn
        for i, turn in enumerate(turns)
        if not (i and turn["role"] == turns[i - 1]["role"] == "tool")
    ]
    if len(counted) != n_turns or not roles_alternate(counted):
        raise InvalidInput(
            f"cannot split the rollout into turns: verl reports {n_turns} turns after the prompt, "
            f"and the role names in the decoded text mark {len(counted)}. The counts must match "
            "and the roles must alternate; set `split_turns: false` in reward_kwargs to score the "
            "whole text as one response"
        ).blame_sample(len(counted) > n_turns)
    return [message for turn in turns for message in extract_tool_results(turn)]


def _build_field_options(
    names: Sequence[str],
    chats: Sequence[Conversation | InvalidInput],
    sources: Sequence[Any],
    truths: Sequence[Any],
    infos: Sequence[Any],
) -> dict[str, Any]:
    """Return `{"fields": [...]}` with each sample's values for `names`, or {} without names.

    Samples whose entry in `chats` is an error are left out, because they are not sent for scoring.
    """
    if not names:
        return {}
    samples = [
        {"reward_model": {"ground_truth": truth}, "extra_info": info, **(info or {})}
        | {"data_source": source, "ground_truth": truth}
        for conversation, source, truth, info in zip(chats, sources, truths, infos, strict=True)
        if not isinstance(conversation, InvalidInput)
    ]
    return {"fields": [select_fields(sample, names) for sample in samples]}


def _build_score_dicts(
    service: HookService,
    results: Sequence[Score | RewardError],
    failed: Failed,
    components: Sequence[str],
) -> list[ScoreDict]:
    columns = {"score": service.columns.select(results, failed)}
    columns |= {name: service.columns.select(results, failed, name) for name in components}
    rows = zip(*columns.values(), strict=True)
    return [cast(ScoreDict, dict(zip(columns, row, strict=True))) for row in rows]
