"""Settings of composite rewards: the components and their total."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal

from annotated_types import Ge, Interval

from cluster.config.given import DefaultInt, TracksOmitted
from cluster.config.judges import JudgeConfig
from cluster.config.loader import STRICT, Positive, Text
from cluster.config.rules import RuleConfig
from cluster.credentials import protect
from cluster.types import Stored

Reward = Annotated[float, Interval(ge=-1e6, le=1e6)]
_PROCESSES = DefaultInt(1)


@dataclass(frozen=True, slots=True, kw_only=True)
class RewardConfig(TracksOmitted):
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
    """Compute the reward with a Python function, given as `package.module:name` or
    `path/to/file.py:name`. It may be written for verl, TRL, ms-swift, slime or OpenRLHF."""
    judge: JudgeConfig | None = None
    """Compute the reward with an LLM judge."""
    weight: Reward = 1.0
    """Weight of this component in the total. With 0, it is still computed and reported."""
    clip: tuple[float, float] | None = None
    """Lower and upper bound to which the reward is clipped before it is weighted."""
    gate: Reward | None = None
    """Minimum reward that a response must get from this component. If it gets less, its total
    reward is the fixed value `total.gated` instead of the weighted sum of the components."""
    if_failed: Reward | None = None
    """The substitute for this component if the response itself makes it fail, for example by
    making a rule time out. Without one, the sample gets an error instead of a total reward.
    Other failures, such as an outage, always give an error."""
    timeout_s: Positive = 10.0
    """Timeout of a rule or function for one response, group or batch, in seconds. A function has
    120 s more for its first reward, in which it may load what it needs."""
    processes: Annotated[int, Interval(ge=1, le=256)] = _PROCESSES
    """Number of subprocesses that run this component's rule or Python function, in each replica of
    the Serve deployment `Rewards`. If it is left out, there is one, but `math` starts up to 8
    while samples wait."""
    memory_mib: Annotated[int, Ge(64)] = 2048
    """Memory limit in MiB of each subprocess that runs this component's rule or Python function.
    What it loads at import does not count, nor, with the default, what a function's first call
    loads."""
    max_failure_rate: Annotated[float, Interval(ge=0, le=1)] = 0.9
    """Highest fraction of a training job's recent samples on which this component may fail and
    still use its substitute (`if_failed`). Above it, failed samples get errors instead, so
    that a broken reward does not go unnoticed. 1 disables this check."""
    media: Literal["refuse", "ignore", "send"] = "refuse"
    """What a model or judge does with a sample that has images, video or audio. `refuse` gives the
    sample an error, and `ignore` scores its text alone. `send` shows it the images, for which a
    model or hosted judge needs `engine.images`. Rules and functions always get the text."""
    kwargs: Mapping[str, Any] | None = None
    """Keyword arguments of the function, or of the class or factory that creates it. For ms-swift
    and slime, they are the attributes of `args`."""
    group: bool = False
    """Call a batch function with all responses of a group, because it compares them. Without this
    or `batch`, each of its batches has one response."""
    when: Mapping[str, Reward] | None = None
    """Compute this rule, function or judge only for samples to which the named rewards give exactly
    these values, as in `{correct: 0}`. For other samples, it adds nothing to the total."""
    batch: Annotated[int, Interval(ge=1, le=65536)] | None = None
    """Call the function with up to this many samples of any callers. It gets a list for each
    argument that differs by sample, such as `response`, and returns a list."""
    gpus: Annotated[float, Interval(ge=0, le=64)] = 0.0
    """GPUs for each of the function's `processes`: a fraction of one, or a whole number. They are
    reserved from Ray, or taken from `replica.shared_gpus`. The function sleeps with the service."""

    def __post_init__(self) -> None:
        self._record_omitted()
        object.__setattr__(self, "kwargs", protect(self.kwargs))

    def __setstate__(self, state: Any) -> None:
        self._restore(state)


@dataclass(frozen=True, slots=True, kw_only=True)
class TotalConfig(Stored):
    """Settings of the total, which is the weighted sum of the components."""

    __pydantic_config__: ClassVar[Any] = STRICT

    clip: tuple[float, float] | None = None
    """Lower and upper bound to which the sum is clipped."""
    gated: Reward = 0.0
    """The total reward that a response gets, instead of the weighted sum, if any component scores
    it below that component's minimum (its `gate` setting)."""
    route: Text | None = None
    """Name of the input field, such as `data_source`, that decides which reward components score a
    row. `total.routes` lists the components for each value of that field."""
    routes: Mapping[str, tuple[str, ...] | Mapping[str, float]] = field(default_factory=dict)
    """Which reward components score which rows. Each key is a value of the input field that
    `total.route` names, or `*` for any other value. It maps to a list of component names, or to a
    mapping from component name to weight."""
    group_size: Annotated[int, Ge(2)] | None = None
    """The number of responses in each group, for components that compare them. A group of another
    size is then an error. By default, a group is whatever one call sends under one id."""
