"""`reward-cluster chaos`: nothing is lost or wrong, and its ledger would see it if it were."""

import sys
from tempfile import TemporaryDirectory

import pytest
from support.serve_command import own_environment, run

from cluster.errors import InvalidInput, NotReady
from cluster.lab.chaos.ledger import Ask, Ledger, Serving
from cluster.lab.chaos.world import GROWTH_MIB, JUDGED_FROM, Memory
from cluster.types import Score


@pytest.mark.ray
def test_ten_seconds_of_chaos_lose_nothing_and_show_no_wrong_number(tmp_path):
    """This seed kills an Ingress, a batcher and a replica, and rolls the weights. It looks for
    them among its descendants, so it has a fork server of its own."""
    with TemporaryDirectory(dir="/tmp") as servers:
        env = own_environment(tmp_path) | {"FORK_SERVERS": servers}
        program = [sys.executable, "-m", "cluster"]
        done = run(["chaos", "--minutes=0.15", "--seed=2158"], env, program=program)
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
    assert "0 violations" in done.stdout
    assert "kill" in done.stdout


R1, R2, R1_AGAIN = Serving(1, "r1"), Serving(2, "r2"), Serving(3, "r1")


def score(reward, revision="r1"):
    return Score(reward, 3, 1, False, 0.0, 0.0, "m", revision, "invariant")


@pytest.mark.parametrize(
    ("answers", "serving", "must_fail", "violations"),
    [
        ([score(1.0), score(2.0)], (R1, R1), (), 0),
        ([score(1.0), InvalidInput("bad")], (R1, R1), (1,), 0),
        ([score(10.0, "r2"), score(20.0, "r2")], (R1, R2), (), 0),
        ([score(10.0, "r2"), score(20.0, "r2")], (R1, R1_AGAIN), (), 0),
        ([score(10.0, "r2"), score(2.0)], (None, None), (), 0),
        ([score(1.0)], (R1, R1), (), 1),
        ([score(1.0), score(2.0), score(2.0)], (R1, R1), (), 1),
        ([score(1.0), score(2.0000001)], (R1, R1), (), 1),
        ([score(1.0), score(20.0, "r2")], (R1, R1), (), 1),
        ([score(1.0), score(2.0, "r9")], (R1, R1), (), 1),
        ([score(1.0), NotReady("lost")], (R1, R1), (), 1),
        ([score(1.0), score(2.0)], (R1, R1), (1,), 1),
        (None, (R1, R1), (), 1),
    ],
    ids=[
        "right",
        "an error that is due",
        "rolled meanwhile",
        "rolled twice",
        "rolling",
        "one missing",
        "one too many",
        "a bit off",
        "old weights",
        "unknown weights",
        "an error",
        "no error where one is due",
        "never answered",
    ],
)
def test_the_ledger_sees_every_loss_and_every_wrong_number(answers, serving, must_fail, violations):
    ledger = Ledger({"app": {"r1": [1.0, 2.0], "r2": [10.0, 20.0]}})
    ask = Ask("score", "app", (0, 1), serving[0], must_fail)
    ledger.asked(ask)
    if answers is not None:
        ledger.answered(ask, answers, serving[1])
    ledger.close()
    assert ledger.n_violations == violations


def test_memory_that_keeps_growing_is_named_and_warm_up_is_not():
    memory = Memory(["app"])
    step = 3 * GROWTH_MIB / JUDGED_FROM
    memory.looks["leaks"] = [100 + 2 * step * i for i in range(JUDGED_FROM)]
    memory.looks["warms up"] = [100 + min(i, JUDGED_FROM // 3) * 9 for i in range(JUDGED_FROM)]
    (message,) = memory.grown()
    assert "leaks" in message
