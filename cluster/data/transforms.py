"""Reward transforms: clipping, scaling, centring, normalisation and whitening.

Transforms are pure functions of float64 arrays, and all are off by default. A scored row keeps its
raw rewards, and records each transform with its parameters alongside the result.

Only differences between Bradley-Terry rewards are meaningful, so centring loses no information.
Dividing by a standard deviation changes the reward's scale relative to the KL penalty.

The clients import this module, so only the functions that parse transforms need pydantic.

Shape suffixes: K is the number of responses to one prompt, and N is any number of conversations.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, TypeAlias, Union

import numpy as np
import numpy.typing as npt

from cluster.data.group_ids import GroupId, assign_groups
from cluster.errors import ConfigError, InvalidInput, RewardError
from cluster.types import Score, TransformName

if TYPE_CHECKING:
    from cluster.config import TransformConfig


def parse_step(text: str) -> TransformConfig:
    """Parse a transform's name, or a YAML mapping such as `{name: clip, parameters: {low: -5}}`.

    Raises:
        ConfigError: The text is not a valid transform.
    """
    import yaml

    from cluster.config.yaml_depth import check_depth

    try:
        check_depth(text)
        value = yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ConfigError(f"cannot parse the transform {text!r} as YAML: {error}") from None
    return _parse_config(value)


def _parse_config(value: Any) -> TransformConfig:
    from cluster.config import TransformConfig
    from cluster.config.loader import parse_config

    if isinstance(value, TransformConfig):
        return value
    return parse_config(TransformConfig, value if isinstance(value, Mapping) else {"name": value})


def apply_step(step: TransformConfig, rewards: npt.ArrayLike) -> Rewards:
    """Apply one transform and return finite rewards.

    Raises:
        ConfigError: The transform's name or parameters are invalid.
        InvalidInput: The rewards are invalid for this transform.
    """
    if step.name not in TRANSFORMS:
        raise ConfigError(f"unknown transform {step.name!r}; use one of {', '.join(TRANSFORMS)}")
    kwargs = dict(step.parameters)
    if step.name == "whiten" and isinstance(kwargs.get("moments"), Mapping):
        kwargs["moments"] = RunningMoments.from_dict(kwargs["moments"])
    try:
        with np.errstate(all="ignore"):
            transformed = TRANSFORMS[step.name](rewards, **kwargs)
    except RewardError:
        raise
    except (TypeError, ValueError, ArithmeticError, AttributeError) as error:
        raise ConfigError(f"invalid parameters for the transform {step.name}: {error}") from None
    if not np.isfinite(transformed).all():
        raise ConfigError(
            f"the transform {step.name} produces a reward that is not finite; change its parameters"
        )
    return transformed


def check(steps: Sequence[TransformConfig]) -> None:
    """Validate reward transforms, such as `clip`, on dummy rewards. Raises ConfigError."""
    for step in steps:
        if step.name == "subtract_reference" and np.size(step.parameters.get("reference", 0)) != 1:
            raise ConfigError(
                "the transform subtract_reference requires its `reference` parameter (the reward "
                "to subtract) to be a single number"
            )
        apply_step(step, [0.0, 1.0])


def apply_by_group(
    rewards_N: npt.ArrayLike, groups_N: npt.ArrayLike, steps: Sequence[TransformConfig]
) -> Rewards:
    """Apply the transforms in order. `groups_N` identifies the group of each reward.

    The transforms in `GROUPED_TRANSFORMS` are applied to the rewards of each group separately.
    They return 0 for a group of one, which has no other reward to compare with.
    """
    result = _to_reward_array(rewards_N).copy()
    groups = np.asarray(groups_N)
    for step in steps:
        if step.name not in GROUPED_TRANSFORMS:
            result = apply_step(step, result)
            continue
        order = np.argsort(groups, kind="stable")
        starts = np.unique(groups[order], return_index=True)[1]
        for members in np.split(order, starts[1:]):
            result[members] = apply_step(step, result[members]) if len(members) > 1 else 0.0
    return result


_REWARD_FIELDS = (("chosen_reward", "rejected_reward"), ("rewards",), ("reward",))
"""The columns in which a scored row may hold its rewards: for a preference pair, for several
responses, or for one. The first set of columns that the row has is used."""


def record(
    row: Mapping[str, Any],
    steps: Sequence[TransformConfig],
    values: Sequence[float] | None = None,
) -> dict[str, Any]:
    """Return a scored row with extra columns that hold its rewards after the transforms `steps`.

    Transforms that compare rewards, such as `normalise`, treat the row's responses as one group.
    Each reward column gets a counterpart such as `transformed_rewards`, and a `transforms` column
    lists the steps. If the row is part of a larger group, pass the transformed rewards of its
    scored responses as `values`.

    The raw rewards are unchanged, and a null stays null. Transforms that were recorded earlier are
    replaced, not stacked. A row without rewards is returned unchanged.
    """
    fields = next((names for names in _REWARD_FIELDS if all(name in row for name in names)), None)
    if fields is None:
        return dict(row)
    # `rewards` is a list, and so is `rejected_reward` if the row has several rejected responses.
    *singles, last = (row[name] for name in fields)
    ends_with_list = isinstance(last, list | tuple)
    raw = [*singles, *last] if ends_with_list else [*singles, last]
    scored = [i for i, reward in enumerate(raw) if reward is not None]
    transformed: list[float | None] = [None] * len(raw)
    if scored:
        if values is None:
            values = apply_by_group([raw[i] for i in scored], np.zeros(len(scored)), steps).tolist()
        for i, value in zip(scored, values, strict=True):
            transformed[i] = value
    n_singles = len(singles)
    columns = [*transformed[:n_singles], transformed[n_singles:]] if ends_with_list else transformed
    new_fields = {f"transformed_{n}": value for n, value in zip(fields, columns, strict=True)}
    return {**row, **new_fields, "transforms": [asdict(step) for step in steps]}


Rewards = npt.NDArray[np.float64]

EPSILON = 1e-9
"""Added to a standard deviation before dividing by it, as in OpenRLHF."""


def affine(rewards_N: npt.ArrayLike, mean: float, std: float) -> Rewards:
    """Return (r - mean) / std, where `mean` and `std` were measured beforehand.

    OpenRLHF's `normalize_reward` stores these statistics in the model's config.

    Raises:
        ConfigError: `mean` or `std` is not finite, or `std` is not positive.
    """
    if not (math.isfinite(mean) and math.isfinite(std) and std > 0):
        raise ConfigError(
            f"the transform affine requires a finite mean and a std above 0, got mean={mean} and "
            f"std={std}"
        )
    return (_to_reward_array(rewards_N) - mean) / std


def clip(rewards_N: npt.ArrayLike, low: float = -10.0, high: float = 10.0) -> Rewards:
    """Clip rewards to [low, high]. The defaults are those of OpenRLHF's `reward_clip_range`."""
    if not low <= high:
        raise ConfigError(f"the transform clip requires low <= high, got low={low} and high={high}")
    return np.clip(_to_reward_array(rewards_N), low, high)


def centre(rewards_K: npt.ArrayLike) -> Rewards:
    """Subtract the group's mean (OpenRLHF's `reinforce_baseline`, Dr. GRPO)."""
    rewards = _to_group_array(rewards_K)
    return rewards - float(rewards.mean())


def leave_one_out(rewards_K: npt.ArrayLike) -> Rewards:
    """Subtract from each reward the mean of the other rewards in its group.

    This is the RLOO baseline (Ahmadian et al. 2024, arXiv 2402.14740).

    Raises:
        InvalidInput: The group has only one reward.
    """
    rewards = _to_group_array(rewards_K)
    if rewards.size < 2:
        raise InvalidInput(
            "the transform leave_one_out requires at least 2 rewards per prompt; score more "
            "responses, or use the transform `centre`, which accepts one"
        )
    return rewards - (float(rewards.sum()) - rewards) / (rewards.size - 1)


def normalise(rewards_K: npt.ArrayLike, epsilon: float = EPSILON) -> Rewards:
    """Return (r - mean) / (std + epsilon) within the group (GRPO; OpenRLHF's `group_norm`).

    The standard deviation uses Bessel's correction. A group of one, or of equal rewards, becomes 0.
    """
    rewards = _to_group_array(rewards_K)
    if rewards.max() == rewards.min():  # epsilon would amplify the rounding error of the mean
        return np.zeros_like(rewards)
    return (rewards - float(rewards.mean())) / (float(rewards.std(ddof=1)) + epsilon)


def subtract_reference(rewards_N: npt.ArrayLike, reference: npt.ArrayLike) -> Rewards:
    """Subtract the reward of a reference response to the same prompt.

    Raises:
        InvalidInput: `reference` is neither a single number nor one number per reward.
    """
    rewards = _to_reward_array(rewards_N)
    base = _to_reward_array(reference)
    if base.size != 1 and base.shape != rewards.shape:
        raise InvalidInput(
            "the transform subtract_reference requires one reference reward, or one per reward; "
            f"got {base.size} for {rewards.size} rewards"
        )
    return rewards - base


@dataclass(frozen=True, slots=True)
class RunningMoments:
    """The statistics that `whiten` uses: count, mean and sum of squared deviations of rewards.

    `dataclasses.asdict` and `from_dict` convert them to and from JSON.
    """

    count: int = 0
    mean: float = 0.0
    squares: float = 0.0

    @property
    def std(self) -> float:
        """The sample standard deviation, or 1 if there are fewer than two rewards."""
        return math.sqrt(self.squares / (self.count - 1)) if self.count > 1 else 1.0

    @classmethod
    def from_dict(cls, state: Mapping[str, Any]) -> RunningMoments:
        """Restore the result of `dataclasses.asdict`. Raises ConfigError for an invalid state."""
        try:
            moments = cls(int(state["count"]), float(state["mean"]), float(state["squares"]))
        except (KeyError, TypeError, ValueError) as error:
            raise ConfigError(
                "the saved reward statistics (`moments`) for running whitening must have the "
                f"numbers `count`, `mean` and `squares` (the sum of squared deviations): {error!r}"
            ) from None
        if (
            moments.count < 0
            or not math.isfinite(moments.mean)
            or not 0 <= moments.squares < np.inf
        ):
            raise ConfigError(
                "the saved reward statistics (`moments`) for running whitening must be finite, "
                f"with `count` and `squares` >= 0, got {moments}"
            )
        return moments


def whiten(
    rewards_N: npt.ArrayLike,
    moments: RunningMoments,
    shift_mean: bool = True,
    epsilon: float = EPSILON,
) -> Rewards:
    """Return (r - mean) / (std + epsilon), using `moments`, which usually include `rewards_N`.

    With `shift_mean=False`, rewards are only scaled and keep their sign, as in TRL's
    `whiten_rewards`.
    """
    centred = _to_reward_array(rewards_N) - (moments.mean if shift_mean else 0.0)
    return centred / (moments.std + epsilon)


TRANSFORMS: dict[TransformName, Callable[..., Rewards]] = {
    "affine": affine,
    "clip": clip,
    "centre": centre,
    "leave_one_out": leave_one_out,
    "normalise": normalise,
    "subtract_reference": subtract_reference,
    "whiten": whiten,
}


GROUPED_TRANSFORMS = ("centre", "leave_one_out", "normalise")
"""The transforms that compare the rewards of a group. The others are elementwise."""


def uses_groups(transforms: Any) -> bool:
    """Return whether `transforms`, which need not be parsed or valid, compare rewards in groups."""
    return isinstance(transforms, Sequence) and any(
        (step.get("name") if isinstance(step, Mapping) else getattr(step, "name", step))
        in GROUPED_TRANSFORMS
        for step in transforms
    )


def _to_reward_array(values: npt.ArrayLike) -> Rewards:
    """Convert `values` to a finite float64 array. Raises InvalidInput."""
    try:
        array = np.asarray(values, np.float64)
    except (TypeError, ValueError):
        raise InvalidInput("the rewards to transform must be numbers") from None
    if not np.isfinite(array).all():
        raise InvalidInput(
            "the rewards to transform must be finite; remove the samples that could not be scored"
        )
    return array


def _to_group_array(values: npt.ArrayLike) -> Rewards:
    rewards = _to_reward_array(values)
    if rewards.ndim != 1 or not rewards.size:
        raise InvalidInput(
            f"a group of rewards must be a non-empty flat list, got shape {rewards.shape}"
        )
    return rewards


Transforms: TypeAlias = Sequence[Union[str, Mapping[str, Any], "TransformConfig"]]
"""The `transforms` argument of a scoring call: steps that post-process the rewards.

Each is a name such as "clip", a {name, parameters} mapping, or a `TransformConfig`.
"""


def parse_transforms(transforms: Any) -> tuple[TransformConfig, ...]:
    """Parse a scoring call's reward post-processing steps, such as `clip`. Raises InvalidInput."""
    if isinstance(transforms, str) or not isinstance(transforms, Sequence):
        raise InvalidInput(
            "`transforms` must be a list of names or {name, parameters} objects, such as "
            '["clip", "normalise"]'
        )
    try:
        steps = tuple(map(_to_config, transforms))
        check(steps)
    except RewardError as error:
        raise InvalidInput(f"`transforms`: {error.message}") from None
    return steps


def add_transformed_rewards(
    conversations: Sequence[Any],
    results: Sequence[Score | RewardError],
    steps: Sequence[TransformConfig],
    groups: Sequence[GroupId | None] = (),
) -> list[Score | RewardError]:
    """Apply the transforms `steps`, such as clipping, and set `transformed_reward` on each score.

    `results` has one entry per conversation. Raw rewards and errors are unchanged. Transforms that
    compare rewards, such as `normalise`, group the conversations by their ids in `groups`, or else
    by prompt, even if they are not adjacent.

    Raises:
        InvalidInput: The parameters produce a reward that is not finite.
    """
    if not steps:
        return list(results)
    scored = {i: result for i, result in enumerate(results) if isinstance(result, Score)}
    numbers = assign_groups(conversations, groups) if uses_groups(steps) else range(len(results))
    try:
        transformed = apply_by_group(
            [score.reward for score in scored.values()], [numbers[i] for i in scored], steps
        )
    except ConfigError as error:
        raise InvalidInput(f"`transforms`: {error.message}") from None
    values = dict(zip(scored, transformed.tolist(), strict=True))
    return [
        replace(result, transformed_reward=values[i]) if isinstance(result, Score) else result
        for i, result in enumerate(results)
    ]


def as_json(steps: Sequence[TransformConfig]) -> list[dict[str, Any]]:
    """Convert transforms to the JSON objects that an HTTP response lists under `transforms`."""
    return [asdict(step) for step in steps]


def _to_config(transform: Any) -> TransformConfig:
    step = _parse_config(transform)
    for key, value in step.parameters.items():
        if not isinstance(value, int | float | Mapping):  # per-sample values are not supported
            raise InvalidInput(
                f"{step.name}: the parameter {key} must be a number, not {type(value).__name__}"
            )
    return step
