"""A reward function for OpenRLHF, for the file that `--reward.remote_url` names.

    from cluster.integrations.openrlhf import reward_func      # the whole of my_reward.py

Before OpenRLHF 0.11, the flag was `--remote_rm_url`.

OpenRLHF sends texts in the policy's chat template, truncated to its length limits. A response may
lack its end-of-turn token, where a reward model reads its score, and a prompt may lack its start.
Both are restored if the template is known. Other texts are sent unchanged, unless `reward_func_of`
is given a `parse` function.

OpenRLHF logs an exception and leaves the sample without a reward, which makes the step fail later.
Use `reward_func_of(failed=...)` if some responses may be impossible to score.

The interface follows `SingleTurnAgentExecutor` in openrlhf/utils/agent.py, which calls the function
in a thread with three lists of length 1 and reads `rewards`, `scores` and `extra_logs`, and
`_process_response_into_experience` in openrlhf/trainer/ppo_utils/samples_generator.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Literal

from cluster.data.results import catch_invalid, valid_items, with_errors
from cluster.data.templated_text import parse_query
from cluster.errors import RewardError
from cluster.integrations.service import HookService, RewardColumns, hook_service
from cluster.types import Conversation

Parse = Callable[[str, str], Conversation]
"""Converts a templated query and its templated prompt to a conversation."""


def reward_func(
    queries: Sequence[str], prompts: Sequence[str], labels: Sequence[Any], **kwargs: Any
) -> dict[str, Any]:
    """Score N queries.

    Returns:
        A dict with `extra_logs`, and the rewards as a float32 tensor [N] under `rewards` and
        `scores`.
    """
    return reward_func_of()(queries, prompts, labels, **kwargs)


def reward_func_of(
    service: HookService | None = None,
    failed: float | Literal["raise"] = "raise",
    parse: Parse | None = None,
    components: Sequence[str] = (),
    label: str | None = None,
) -> Callable[..., dict[str, Any]]:
    """Create a `reward_func` with custom settings.

    Args:
        service: The service to call. By default, it is discovered.
        failed: The substitute for a failure that the sample caused. By default, the error is
            raised.
        parse: Converts a query and its prompt to a conversation. `lambda query, prompt: query`
            sends the texts unchanged.
        components: Components of a composite reward to log alongside the total.
        label: The field name, such as `answer`, under which rules, functions and judges receive
            OpenRLHF's label.
    """
    columns = RewardColumns()

    def reward_cluster(
        queries: Sequence[str], prompts: Sequence[str], labels: Sequence[Any], **_: Any
    ) -> dict[str, Any]:
        import torch

        pairs = zip(queries, prompts, strict=True)
        chats = [catch_invalid(parse or parse_query, query, prompt) for query, prompt in pairs]
        valid = [i for i, chat in enumerate(chats) if not isinstance(chat, RewardError)]
        options = {} if label is None else {"fields": [{label: labels[i]} for i in valid]}
        scores = (service or hook_service()).score(valid_items(chats), **options) if valid else []
        results = with_errors(chats, scores)

        def column(name: str | None) -> Any:
            return torch.tensor(columns.select(results, failed, name), dtype=torch.float32)

        rewards, logs = column(None), {name: column(name) for name in components}
        return {
            "rewards": rewards,
            "scores": rewards,
            "extra_logs": {"reward_model": rewards, **logs},
        }

    return reward_cluster
