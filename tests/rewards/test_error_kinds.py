"""The kind of a function's error reaches its total, unless it describes only its source."""

import pytest
from support.http import made_score

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.data.failures import component_error
from cluster.errors import InvalidInput
from cluster.rewards.components import Components, Question
from cluster.rewards.conditions import check_condition
from cluster.rewards.groups import make_incomplete_error
from cluster.rewards.plan import RewardPlan, make_failed_component


def make_plan(**rewards):
    return RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))


async def test_a_function_passes_on_only_the_kinds_that_describe_the_sample():
    plan = make_plan(own={"call": "support.reward_functions:passes_on"})
    kinds = ["timeout", "unfinished_reasoning", "out_of_memory", "value_error", "recursion_error"]
    questions = [Question(("Hi", "Yes"), {"kind": kind}, {"own"}) for kind in kinds]

    found = [row["own"] for row in await Components(plan).compute(questions, None)]

    assert [one.kind for one in found] == ["timeout", "unfinished_reasoning", None, None, None]
    assert {one.message for one in found} == {"another service failed"}
    assert all(component_error(one).sample_fault for one in found)


@pytest.mark.parametrize(
    ("kind", "reported"),
    [("unfinished_reasoning", "unfinished_reasoning"), ("judge_as_reward", None)],
)
def test_totals_conditions_and_groups_report_the_kind_of_a_sample(kind, reported):
    rule = {"rule": {"exact": {}}}
    plan = make_plan(first=rule, second=rule | {"when": {"first": 1}})
    cause = InvalidInput("no", kind=kind)
    row = {"first": make_failed_component("rule exact", cause)}

    total = plan.compose_score(made_score(0.0), row, {"first": 1.0})

    assert total.components["first"].kind == kind
    assert total.kind == reported
    assert check_condition(plan, "second", row).kind == reported
    assert make_incomplete_error(cause).kind == reported
