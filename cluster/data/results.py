"""Helpers for the results of a scoring call, which are a score or an error per item, in order."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal, ParamSpec, TypeVar, overload

from cluster.data.failures import CircuitBreaker, component_error
from cluster.errors import ConfigError, InvalidInput, RewardError, error_of
from cluster.types import Conversation, Score

Scorer = Callable[[Sequence[Conversation]], Sequence[Score | RewardError]]
"""A function that scores conversations and returns a score or an error for each, in order."""

Failed = float | None | Literal["raise"]
"""The `failed` argument: the value that replaces an error that the sample itself caused.

It is a reward, None, or "raise" to raise the error instead.
"""


@overload
def rewards_of(
    results: Sequence[Score | RewardError],
    failed: float | Literal["raise"] = "raise",
    component: str | None = None,
    *,
    unrouted: float | Literal["raise"] = "raise",
    breaker: CircuitBreaker | None = None,
) -> list[float]: ...


@overload
def rewards_of(
    results: Sequence[Score | RewardError],
    failed: Failed = "raise",
    component: str | None = None,
    *,
    unrouted: Failed = "raise",
    breaker: CircuitBreaker | None = None,
) -> list[float | None]: ...


def rewards_of(
    results: Sequence[Score | RewardError],
    failed: Failed = "raise",
    component: str | None = None,
    *,
    unrouted: Failed = "raise",
    breaker: CircuitBreaker | None = None,
) -> list[float] | list[float | None]:
    """Return the reward of each result, with substitutes where they are allowed.

    Args:
        results: The results of a scoring call.
        failed: The substitute for a failure that the sample caused, such as a response that is too
            long. Use None for trainers that mask such samples. Other failures are always raised.
        component: The name of a component to return instead of the total. If it failed, its
            `if_failed` substitute is used, where the service applied one.
        unrouted: The value for a sample to which `total.routes` does not assign `component`.
        breaker: A circuit breaker that tracks the failure rate across calls. Without it, the rate
            is measured over `results` alone.

    Returns:
        One reward or substitute per result, in order.

    Raises:
        RewardError: The first failure without a substitute. Its `item` is the result's index.
    """
    outcomes = {
        index: _select_reward(result, component)
        for index, result in enumerate(results)
        if unrouted == "raise" or component not in result.unrouted
    }
    errors = {i: outcome for i, outcome in outcomes.items() if isinstance(outcome, RewardError)}
    for index, error in errors.items():
        if failed == "raise" or not error.sample_fault:
            raise error.at(index)
    if failed != "raise":
        reason = (breaker or CircuitBreaker()).record([index in errors for index in outcomes])
        if reason and errors:
            index, error = next(iter(errors.items()))
            raise error_of(error.code, f"{error.message} ({reason})", False).at(index)
    rewards: list[Any] = [
        failed if index in errors else outcomes.get(index, unrouted)
        for index in range(len(results))
    ]
    return rewards


def _select_reward(result: Score | RewardError, name: str | None) -> float | RewardError:
    """Return a result's total reward, or its component `name`, or the error that prevented it.

    A component can have a value even if another component made the total fail.
    """
    if name is None:
        return result.reward if isinstance(result, Score) else result
    component = result.components.get(name)
    if component is None:
        if name in result.unrouted:
            return ConfigError(
                f"the sample's route excludes the reward {name!r} (see `total.routes`); pass "
                "`unrouted` to set a value for such samples"
            )
        if isinstance(result, RewardError) and not result.components:
            return result
        names = ", ".join(result.components)
        available = f"its rewards are {names}" if names else "the result has no reward components"
        return ConfigError(f"the service returned no reward {name!r}; {available}")
    value = component.substitute if component.value is None else component.value
    return component_error(component) if value is None else value


T = TypeVar("T")
R = TypeVar("R")
P = ParamSpec("P")


def valid_items(items: Iterable[T | RewardError]) -> list[T]:
    """Return the items that are not errors, in order."""
    return [item for item in items if not isinstance(item, RewardError)]


def with_errors(
    items: Sequence[T | RewardError], results: Sequence[R | RewardError]
) -> list[R | RewardError]:
    """Return `items` with each valid item replaced by its result, and its errors left in place.

    `results` has one entry for each item that `valid_items` returns.

    The `item` attribute of each error is set to its index.
    """
    remaining = iter(results)
    merged = [item if isinstance(item, RewardError) else next(remaining) for item in items]
    return [
        result.at(i) if isinstance(result, RewardError) else result
        for i, result in enumerate(merged)
    ]


def catch_invalid(read: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T | InvalidInput:
    """Call `read` and return its result, or the InvalidInput that it raises."""
    try:
        return read(*args, **kwargs)
    except InvalidInput as error:
        return error


def call_groups(
    groups: Iterable[Sequence[T]], call: Callable[[Sequence[T]], Sequence[R]]
) -> list[list[R]]:
    """Call `call` once with the members of all groups, and return its results in the same groups.

    `call` must return one result per member, in order. It is not called if there are no members.
    """
    sizes: list[int] = []
    members: list[T] = []
    for group in groups:
        sizes.append(len(group))
        members.extend(group)
    results = iter(call(members) if members else ())
    return [[next(results) for _ in range(size)] for size in sizes]


def raise_retryable(results: Iterable[object]) -> None:
    """Raise the first retryable error in `results`, if any, so that the whole call is retried."""
    for result in results:
        if isinstance(result, RewardError) and result.retryable:
            raise result
