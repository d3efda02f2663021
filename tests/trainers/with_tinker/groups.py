"""Runs tinker-cookbook's own rollout of a group. Fixed responses replace the sampler."""

from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

from tinker_cookbook.recipes.math_rl.math_env import MathEnv
from tinker_cookbook.renderers import get_renderer
from tinker_cookbook.rl.rollouts import do_group_rollout_and_filter_constant_reward
from trainers.reward_code.documented import PROMPT

CUT = ", but"
"""A response that ends like this has hit the length limit."""


class SumEnv(MathEnv):
    """The cookbook's environment, with the question as it is given."""

    @classmethod
    def question_suffix(cls) -> str:
        return ""


def build_group(
    builder: type, policy: Any, size: int, prefix: Sequence[Any] = (), template: str = "qwen3"
) -> Any:
    renderer = get_renderer(template, policy)
    return builder(partial(SumEnv, PROMPT[0]["content"], "12", renderer, [*prefix]), size)


async def run_group(builder: Any, responses: Sequence[str], policy: Any, **options: Any) -> Any:
    """Return the trajectory group, or None if the trainer has skipped it."""
    script = iter(responses)

    async def sample(*_: Any, **__: Any) -> Any:
        text = next(script)
        is_cut = text.endswith(CUT)
        ids = policy.encode(text + policy.eos_token * (not is_cut), add_special_tokens=False)
        reason = "length" if is_cut else "stop"
        sequence = SimpleNamespace(
            tokens=ids, logprobs=[0.0] * len(ids), stop_reason=reason, sequence_id=None
        )
        return SimpleNamespace(sequences=[sequence], prompt_cache_hit_tokens=0)

    return await do_group_rollout_and_filter_constant_reward(
        SimpleNamespace(sample=sample),
        builder,
        max_tokens=16384,
        temperature=1.0,
        do_remove_constant_reward_groups=False,
        **options,
    )
