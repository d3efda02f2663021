"""The composite reward of a chaos run, and its expected values.

The expected total is computed here without the service's reward code.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any

from cluster.errors import ScoringFailed
from cluster.lab.chaos.ledger import ExpectedTotal

ADAPTER = "style"
WEIGHTS = {"model": 1.0, "adapter": 0.5, "rule": 2.0, "function": 0.25}
SUBSTITUTE = -1000.0
"""The substitute (`if_failed`) that a component gets if a sample makes it fail."""
KEYWORD = "bread"
"""The word that the regex rule rewards."""
UNGRADABLE = "never"
"""The test's reward function, `grade`, fails on purpose for responses that start with this word.
Only for those responses may the service use the substitute, `SUBSTITUTE`."""
GROUP_REWARD = "brevity"
"""The group reward, which only the calls that send groups select."""
GROUP_SIZE = 4


def grade(response: str, outage_until: float = 0.0, **_: Any) -> float:
    """Return the word count of `response` as its reward, or raise a simulated failure.

    Args:
        outage_until: A per-sample field. Until this Unix time, the function fails as if its backend
            were unreachable.
    """
    if time.time() < outage_until:
        raise ConnectionError("simulated outage")
    if response.startswith(UNGRADABLE):
        raise ScoringFailed("simulated ungradable response")
    return float(len(response.split()))


def configure_rewards(with_adapter: bool) -> dict[str, dict[str, Any]]:
    """Return the `rewards` config section of the app under test.

    Every reward except the model's has a substitute (`if_failed`). The run can thus detect if
    the service wrongly returns that value after an injected fault.
    """
    rewards: dict[str, dict[str, Any]] = {
        "model": {"model": True},
        "rule": {"rule": {"regex": {"pattern": KEYWORD}}, "if_failed": SUBSTITUTE},
        "function": {"call": f"{__name__}:grade", "if_failed": SUBSTITUTE},
    }
    if with_adapter:
        rewards["adapter"] = {"adapter": ADAPTER, "if_failed": SUBSTITUTE}
    weighted = {name: reward | {"weight": WEIGHTS[name]} for name, reward in rewards.items()}
    group = {"rule": {"relative_length": "answer"}, "if_failed": SUBSTITUTE}
    return weighted | {GROUP_REWARD: group}


def compare_lengths(responses: Sequence[str]) -> list[float]:
    """Return the expected group reward of `responses`, which are consecutive groups."""
    values: list[float] = []
    for start in range(0, len(responses), GROUP_SIZE):
        lengths = [len(response) for response in responses[start : start + GROUP_SIZE]]
        span = max(lengths) - min(lengths) or math.inf
        values += [(sum(lengths) / GROUP_SIZE - length) / span for length in lengths]
    return values


def compute_total(response: str, model: float, adapter: float | None = None) -> ExpectedTotal:
    """Return the expected total reward of `response`, and the value of each reward component.

    `model` and `adapter` are the rewards of the base model and of its LoRA adapter, computed
    without the service.
    """
    values = {
        "model": model,
        "rule": float(KEYWORD in response),
        "function": None if response.startswith(UNGRADABLE) else grade(response),
    }
    if adapter is not None:
        values["adapter"] = adapter
    terms = (WEIGHTS[name] * (SUBSTITUTE if v is None else v) for name, v in values.items())
    return ExpectedTotal(math.fsum(terms), values)
