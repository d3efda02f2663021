"""Reward transforms match their formulas, and recording them in a row is idempotent."""

import json
from dataclasses import asdict

import numpy as np
import pytest

from cluster.config import TransformConfig
from cluster.data.transforms import apply_by_group, apply_step, parse_step, record
from cluster.errors import ConfigError, InvalidInput

MOMENTS_OF_1_2_3 = {"moments": {"count": 3, "mean": 2.0, "squares": 2.0}}
FORMULAS = [
    ("affine", {"mean": 1, "std": 2}, [1, 3, 5], [0, 1, 2]),
    ("clip", {}, [-20, 3, 20], [-10, 3, 10]),
    ("clip", {"low": 0, "high": 4}, [-20, 3, 20], [0, 3, 4]),
    ("centre", {}, [1, 2, 6], [-2, -1, 3]),
    ("leave_one_out", {}, [1, 2, 6], [-3, -1.5, 4.5]),
    ("normalise", {}, [1, 3], [-(0.5**0.5), 0.5**0.5]),
    ("normalise", {}, [123456.7] * 7, [0] * 7),  # the mean has a rounding error
    ("subtract_reference", {"reference": 3}, [1, 2], [-2, -1]),
    ("subtract_reference", {"reference": [3, 1]}, [1, 2], [-2, 1]),
    ("whiten", MOMENTS_OF_1_2_3, [1, 2, 5], [-1, 0, 3]),
    ("whiten", MOMENTS_OF_1_2_3 | {"shift_mean": False}, [1, 2, 5], [1, 2, 5]),
    ("whiten", {"moments": {"count": 1, "mean": 5.0, "squares": 0.0}}, [5, 7], [0, 2]),
]


@pytest.mark.parametrize(("name", "parameters", "rewards", "expected"), FORMULAS)
def test_a_transform_matches_its_formula_and_leaves_its_input(name, parameters, rewards, expected):
    raw = np.array(rewards, float)
    found = apply_step(TransformConfig(name, parameters), raw)
    np.testing.assert_allclose(found, expected, atol=1e-7)
    assert found.dtype == np.float64
    assert raw.tolist() == rewards


INVALID_CASES = [
    *((InvalidInput, "clip", {}, [1.0, bad]) for bad in (float("nan"), float("inf"), None)),
    (InvalidInput, "leave_one_out", {}, [1.0]),
    (InvalidInput, "centre", {}, []),
    (InvalidInput, "normalise", {}, [[1.0, 2.0]]),
    (InvalidInput, "subtract_reference", {"reference": [1.0, 2.0]}, [1.0, 2.0, 3.0]),
    (ConfigError, "affine", {"mean": 0.0, "std": 0.0}, [1.0]),
    (ConfigError, "affine", {"mean": float("nan"), "std": 1.0}, [1.0]),
    (ConfigError, "affine", {}, [1.0]),
    (ConfigError, "clip", {"low": 1.0, "high": 0.0}, [1.0]),
    (ConfigError, "clip", {"lower": 1}, [1.0]),
    (ConfigError, "center", {}, [1.0]),
    (ConfigError, "whiten", {"moments": {"count": 1}}, [1.0]),
    (ConfigError, "whiten", {"moments": {"count": 1, "mean": 0, "squares": -1}}, [1.0]),
]


@pytest.mark.parametrize(("error", "name", "parameters", "rewards"), INVALID_CASES)
def test_invalid_rewards_and_parameters_are_rejected(error, name, parameters, rewards):
    with pytest.raises(error):
        apply_step(TransformConfig(name, parameters), rewards)


@pytest.mark.parametrize("text", ["{name: clip", "no", "{nam: clip}", "[" * 999, "&a [*a]"])
def test_text_that_names_no_transform_is_rejected(text):
    with pytest.raises(ConfigError):
        parse_step(text)


STEPS = [parse_step("{name: clip, parameters: {low: -1, high: 4}}"), parse_step("leave_one_out")]
PAIR = {"chosen_reward": 9.0, "rejected_reward": 2.0, "rewards": [7.0]}  # `rewards` is stale
RECORDS = [
    ({"rewards": [9.0, None, 2.0]}, {"transformed_rewards": [2.0, None, -2.0]}),
    (PAIR, {"transformed_chosen_reward": 2.0, "transformed_rejected_reward": -2.0}),
    (
        {"chosen_reward": 4.0, "rejected_reward": [2.0, 0.0]},
        {"transformed_chosen_reward": 3.0, "transformed_rejected_reward": [0.0, -3.0]},
    ),
    ({"reward": -4.0}, {"transformed_reward": 0.0}),
    ({"error": {}}, {}),
]


@pytest.mark.parametrize(("row", "transformed"), RECORDS)
def test_record_adds_the_transformed_rewards_and_is_idempotent(row, transformed):
    named = {"transforms": [asdict(step) for step in STEPS]} if transformed else {}
    found = json.loads(json.dumps(record(row, STEPS)))
    assert found == record(found, STEPS) == row | transformed | named


def test_grouped_transforms_apply_per_prompt_and_a_group_of_one_becomes_0():
    assert apply_by_group([1, 9, 5, 2], [7, 3, 7, 4], STEPS).tolist() == [-3, 0, 3, 0]
