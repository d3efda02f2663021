"""Settings of composite rewards: the components and their total."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar

from annotated_types import Ge, Interval

from cluster.config_loader import STRICT, Positive, Text
from cluster.judge_config import JudgeConfig
from cluster.rule_config import RuleConfig
from cluster.types import Stored

Reward = Annotated[float, Interval(ge=-1e6, le=1e6)]


@dataclass(frozen=True, slots=True, kw_only=True)
class RewardConfig(Stored):
    """Settings of one component of a composite reward.

    Set exactly one of `model`, `app`, `adapter`, `rule`, `call` and `judge`, or `app` with
    `adapter`.
    """

    __pydantic_config__: ClassVar[Any] = STRICT

    model: bool = False
    """Use this application's reward model."""
    app: Text | None = None
    """Use the model of another reward-cluster application in the same Ray cluster."""
    adapter: Text | None = None
    """Name of a LoRA adapter of this application's model, or of the model of `app`."""
    rule: RuleConfig | None = None
    """Compute the reward with a built-in rule."""
    call: Text | None = None
    """Compute the reward with a Python function, given as `package.module:function`."""
    judge: JudgeConfig | None = None
    """Compute the reward with an LLM judge."""
    weight: Reward = 1.0
    """Weight of this component in the total. With 0, it is still computed and reported."""
    clip: tuple[float, float] | None = None
    """Lower and upper bound to which the reward is clipped before it is weighted."""
    gate: Reward | None = None
    """Minimum reward for this component. Below it, `total.gated` replaces the whole total."""
    if_failed: Reward | None = None
    """Reward to use if this component fails because of the response, for example if a rule times
    out on it. By default, the total is then an error, as it is after every other failure."""
    timeout_s: Positive = 10.0
    """Timeout of a rule or function for one response, in seconds."""
    processes: Annotated[int, Interval(ge=1, le=256)] = 1
    """Number of worker processes for the rule or function, per replica of `Rewards`."""
    memory_mib: Annotated[int, Ge(64)] = 2048
    """Memory limit of each worker process, in MiB."""
    max_failure_rate: Annotated[float, Interval(ge=0, le=1)] = 0.9
    """Circuit breaker: `if_failed` is not applied while more than this fraction of a training job's
    recent samples fails. 1 disables the breaker."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TotalConfig(Stored):
    """Settings of the total, which is the weighted sum of the components."""

    __pydantic_config__: ClassVar[Any] = STRICT

    clip: tuple[float, float] | None = None
    """Lower and upper bound to which the sum is clipped."""
    gated: Reward = 0.0
    """The total of a response for which any component is below its `gate`."""
    route: Text | None = None
    """Field of the row, such as `data_source`, whose value selects one of `routes`."""
    routes: Mapping[str, tuple[str, ...] | Mapping[str, float]] = field(default_factory=dict)
    """Maps each value of the `route` field to the components that score such rows: a list of names,
    or weights by name. `*` matches any other value."""
