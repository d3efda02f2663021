"""Compares a job's history with what its trainer logged."""

import re
from statistics import fmean

import pytest
from support.serving import until

NUMBER = r"(?:np\.float\d+\()?([-+.\de]+)"


def check_steps(run, kind="train"):
    """Assert that the service's history has the count and mean of each step that `run` dumped."""

    def read_steps():
        jobs = run.service.get("/v1/status")["runs" if kind == "train" else "evaluations"]
        return [step for job in jobs if job["job"] == run.folder.name for step in job["steps"]]

    samples = run.read_samples(kind)
    # Results reach the history after the caller.
    until(
        lambda: sum(step["n_samples"] for step in read_steps()) >= sum(map(len, samples.values()))
    )
    assert {
        step["first"]: (step["n_samples"], step["rewards"]["reward"]["mean"])
        for step in read_steps()
    } == {
        n: (len(rows), pytest.approx(fmean(row["score"] for row in rows), abs=1e-4))
        for n, rows in samples.items()
    }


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
