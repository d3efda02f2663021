"""Compares a job's history with what its trainer logged."""

import re

import pytest

NUMBER = r"(?:np\.float\d+\()?([-+.\de]+)"


def check_curve(runs, log, step, metric, counts):
    """Assert that the first of `runs` has `counts` samples by step, and the means in `log`.

    `step` and `metric` are the patterns before those two numbers in a line.
    """
    means = {int(n): float(x) for n, x in re.findall(rf"{step}(\d+)\b.*?{metric}{NUMBER}", log)}
    offset = runs[0]["unit"] == "burst"  # Bursts count from 0.
    steps = [each | {"first": each["first"] + offset} for each in runs[0]["steps"]]
    assert {each["first"]: each["n_samples"] for each in steps} == counts
    found = {each["first"]: each["rewards"]["reward"]["mean"] for each in steps}
    assert found == pytest.approx(means, abs=1e-4)
    assert not runs[0]["may_include_evaluation"]
    print(f"{metric} {counts} agree within {max(abs(found[n] - means[n]) for n in means):.1e}")
