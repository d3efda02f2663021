"""`reward-cluster chaos`: faults lose no reward, and the ledger detects lost or wrong rewards."""

import sys
from dataclasses import replace
from tempfile import TemporaryDirectory

import pytest
from support.serve_command import own_environment, run

from cluster import Score
from cluster.errors import InvalidInput, NotReady
from cluster.lab.chaos.ledger import CheckedCall, ExpectedTotal, Ledger, ServedRevision
from cluster.lab.chaos.processes import GROWTH_MIB, MIN_SAMPLES, MemoryMonitor
from cluster.types import Component


def run_chaos(tmp_path, n_faults, seed):
    """Run the command, require that it finds no violation, and return its output.

    The command finds processes among its descendants, so it needs a separate fork server.
    """
    with TemporaryDirectory(dir="/tmp") as servers:
        env = own_environment(tmp_path) | {"FORK_SERVERS": servers}
        program = [sys.executable, "-m", "cluster"]
        done = run(
            ["chaos", "--minutes=0.15", f"--min-faults={n_faults}", f"--seed={seed}"],
            env,
            program=program,
        )
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
    assert "0 violations" in done.stdout
    return done.stdout


@pytest.mark.ray
def test_five_faults_cause_no_lost_or_wrong_reward(tmp_path):
    """Run a seed that kills an Ingress, a replica and a sleeping batcher, and changes weights."""
    output = run_chaos(tmp_path, n_faults=5, seed=101785)

    kills = "kill Ingress", "asleep: kill Batcher", "zero: kill Batcher"
    for fault in (*kills, "rolling update", "weight update"):
        assert fault in output


@pytest.mark.ray
def test_damaged_replicas_cause_no_lost_or_wrong_reward(tmp_path):
    output = run_chaos(tmp_path, n_faults=2, seed=66)

    assert "NaN in Replica" in output
    assert "damage sleeping Replica" in output


def score(reward, revision="r1"):
    return Score(
        reward=reward,
        n_tokens=3,
        n_bos=1,
        truncated=False,
        queue_s=0.0,
        forward_s=0.0,
        model="m",
        revision=revision,
        numerics="invariant",
    )


R1 = ServedRevision(1, "r1")
R2 = ServedRevision(2, "r2")
R1_AGAIN = ServedRevision(3, "r1")
CASES = {
    "correct": ([score(1.0), score(2.0)], (R1, R1), (), 0),
    "an expected error": ([score(1.0), InvalidInput("bad")], (R1, R1), (1,), 0),
    "a rolling update during the call": ([score(10.0, "r2"), score(20.0, "r2")], (R1, R2), (), 0),
    "two rolling updates during the call": (
        [score(10.0, "r2"), score(20.0, "r2")],
        (R1, R1_AGAIN),
        (),
        0,
    ),
    "mixed revisions": ([score(10.0, "r2"), score(2.0)], (None, None), (), 1),
    "an error wrongly blamed on the sample": (
        [score(1.0), InvalidInput("bad").blame_sample()],
        (R1, R1),
        (1,),
        1,
    ),
    "a missing result": ([score(1.0)], (R1, R1), (), 1),
    "an extra result": ([score(1.0), score(2.0), score(2.0)], (R1, R1), (), 1),
    "a slightly wrong reward": ([score(1.0), score(2.0000001)], (R1, R1), (), 1),
    "a revision that is not being served": ([score(1.0), score(20.0, "r2")], (R1, R1), (), 2),
    "an unknown revision": ([score(1.0), score(2.0, "r9")], (R1, R1), (), 2),
    "an unexpected error": ([score(1.0), NotReady("lost")], (R1, R1), (), 1),
    "a score instead of an expected error": ([score(1.0), score(2.0)], (R1, R1), (1,), 1),
    "no response": (None, (R1, R1), (), 1),
}
"""For each case: the results, the served revision before and after the call, the positions that
must fail, and the expected number of violations."""


@pytest.mark.parametrize("case", CASES)
def test_the_ledger_detects_lost_and_wrong_rewards(case):
    results, (before, after), must_fail, violations = CASES[case]
    ledger = Ledger({"app": {"r1": [1.0, 2.0], "r2": [10.0, 20.0]}})
    call = CheckedCall("score", "app", (0, 1), before, must_fail)
    ledger.record_call(call)
    if results is not None:
        ledger.check_results(call, results, after)
    ledger.close()
    assert ledger.n_violations == violations


def test_a_stream_may_span_revisions():
    ledger = Ledger({"app": {"r1": [1.0], "r2": [10.0]}})
    call = CheckedCall("stream", "app", (0, 0), streamed=True)
    ledger.record_call(call)
    ledger.check_results(call, [score(1.0), score(10.0, "r2")], None)
    assert ledger.violations == []


@pytest.mark.parametrize(
    ("total", "values", "problems"),
    [
        (-3.0, {"adapter": 2.0, "function": None}, []),
        (15.0, {"adapter": 20.0, "function": None}, ["wrong 'adapter'"]),
        (-10.0, {"adapter": None, "function": None}, ["wrongly replaced by `if_failed`"]),
        (2.0, {"adapter": 2.0, "function": 0.0}, ["wrong 'function'"]),
        (2.0, {"adapter": 2.0, "function": None}, ["wrong total"]),
        (-3.0, {"adapter": 2.0}, ["wrong components"]),
    ],
)
def test_the_ledger_checks_every_component_of_a_total(total, values, problems):
    ledger = Ledger({"app": {"r1": [ExpectedTotal(-3.0, {"adapter": 2.0, "function": None})]}})
    call = CheckedCall("score", "app", (0,))
    ledger.record_call(call)
    components = {name: Component(value, name) for name, value in values.items()}
    ledger.check_results(call, [replace(score(total), components=components)], None)
    for problem, violation in zip(problems, ledger.violations, strict=True):
        assert problem in violation


@pytest.mark.parametrize(("value", "n_violations"), [(0.25, 0), (0.5, 1)])
def test_the_ledger_detects_a_reward_from_part_of_a_group(value, n_violations):
    ledger = Ledger({"app": {"r1": [ExpectedTotal(9.0, {"model": 1.0, "rule": 4.0})]}})
    call = CheckedCall("score", "app", (0,), group_rewards={"brevity": [0.25]})
    ledger.record_call(call)
    components = {"model": Component(1.0, "model"), "brevity": Component(value, "rule")}
    ledger.check_results(call, [replace(score(1 + value), components=components)], None)
    assert ledger.n_violations == n_violations


def test_steady_memory_growth_is_reported_as_a_leak_but_warm_up_is_not():
    memory = MemoryMonitor(["app"])
    step = 3 * GROWTH_MIB / MIN_SAMPLES
    memory.samples["leaking"] = [100 + 2 * step * i for i in range(MIN_SAMPLES)]
    memory.samples["warms up"] = [100 + min(i, MIN_SAMPLES // 3) * 9 for i in range(MIN_SAMPLES)]
    (message,) = memory.describe_leaks()
    assert "leaking" in message
