"""Conditional rewards: `when` computes a component only where others have given results."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from cluster.data.failures import component_error
from cluster.errors import NotApplicable, restate
from cluster.rewards.plan import RewardPlan, describe_source, make_failed_component
from cluster.types import Component


def check_condition(plan: RewardPlan, name: str, row: Mapping[str, Component]) -> Component | None:
    """Return the result that takes the place of the component `name`, or None if it must run.

    `row` has the components that its `when` names. If one failed, the condition is unknown, so the
    result is that error rather than a skip.
    """
    config = plan.rewards[name]
    error = None
    source = describe_source(config)
    for other, wanted in (config.when or {}).items():
        component = row[other]
        value = component.value
        if value is None and component.code != NotApplicable.code:
            cause = component_error(component)
            value = plan.rewards[other].if_failed if cause.sample_fault else None
            if value is None:
                message = f"its `when` needs the reward {other!r}: {cause.message}"
                if error is None or error.sample_fault:  # `if_failed` must not hide an outage.
                    error = restate(cause, message)
                continue
        if value != wanted:
            skip = NotApplicable(f"it is computed only when {other!r} is {wanted:g}")
            return make_failed_component(source, skip)
    return None if error is None else make_failed_component(source, error)


def find_condition_problems(plan: RewardPlan) -> Iterator[str]:
    """Yield a message for each `when` that cannot be evaluated."""
    single = plan.function_names - plan.group_names
    usable = single - plan.hosted_judges.keys() - plan.conditions.keys()
    for name, others in plan.conditions.items():
        where = f"rewards.{name}.when"
        if name not in single:
            yield f"{where} applies only to a rule, function or judge that compares no groups"
        for other in sorted(others):
            if other not in plan.rewards:
                yield f"{where} names {other!r}, which is not defined in `rewards`"
            elif other not in usable:
                yield (
                    f"{where} names {other!r}, but it can name only a rule, function or external "
                    "judge that compares no groups and has no `when` itself"
                )
            for value, names in plan.total.routes.items():
                if name in names and other not in names:
                    yield (
                        f"total.routes.{value} lists {name!r} without {other!r}, which its `when` "
                        "names; add that reward, or define another one without `when`"
                    )
