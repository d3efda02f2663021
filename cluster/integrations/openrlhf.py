"""A reward function for OpenRLHF, for the file that `--reward.remote_url` names.

    from cluster.integrations.openrlhf import reward_func      # the whole of my_reward.py

Before OpenRLHF 0.11, the flag was `--remote_rm_url`.

OpenRLHF sends texts in the policy's chat template, truncated to its length limits. Truncation can
remove the start of a prompt, or a response's end-of-turn token, at which a reward model reads its
score. Both are restored if the template is recognized. Other texts are sent unchanged, unless
`reward_func_of` is given a `parse` function.

If the function raises, OpenRLHF only logs the exception and leaves the sample without a reward,
which makes the training step fail later. Use `reward_func_of(failed=...)` if some responses may be
impossible to score.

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
"""A function that converts OpenRLHF's query (the prompt followed by the response) and its prompt,
both formatted with the policy's chat template, to a conversation."""


def reward_func(
    queries: Sequence[str], prompts: Sequence[str], labels: Sequence[Any], **kwargs: Any
) -> dict[str, Any]:
    """Score N OpenRLHF queries, each a prompt followed by its response, with the reward service.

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
        service: The service to call. By default, it is found automatically; see
            `cluster.integrations.service`.
        failed: The reward to use for a sample that itself causes scoring to fail, for example by
            being too long. By default, the error is raised.
        parse: Converts a query (the prompt followed by the response) and its prompt to a
            conversation. `lambda query, prompt: query` sends the texts unchanged.
        components: Names of entries in the service's `rewards` config to log alongside the total.
        label: The field name, such as `answer`, under which the service's rule-based rewards,
            custom reward functions and LLM judges receive OpenRLHF's label.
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
