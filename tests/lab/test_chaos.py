"""`reward-cluster chaos`: nothing is lost or wrong, and its ledger would see it if it were."""

import sys
from tempfile import TemporaryDirectory

import pytest
from support.serve_command import own_environment, run

from cluster import Score
from cluster.errors import InvalidInput, NotReady
from cluster.lab.chaos.ledger import Ask, Ledger, Serving
from cluster.lab.chaos.world import GROWTH_MIB, JUDGED_FROM, Memory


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


def score(reward, revision="r1"):
    return Score(reward, 3, 1, False, 0.0, 0.0, "m", revision, "invariant")


R1, R2, R1_AGAIN = Serving(1, "r1"), Serving(2, "r2"), Serving(3, "r1")
CALLS = {
    "right": ([score(1.0), score(2.0)], (R1, R1), (), 0),
    "an error that is due": ([score(1.0), InvalidInput("bad")], (R1, R1), (1,), 0),
    "rolled meanwhile": ([score(10.0, "r2"), score(20.0, "r2")], (R1, R2), (), 0),
    "rolled twice": ([score(10.0, "r2"), score(20.0, "r2")], (R1, R1_AGAIN), (), 0),
    "rolling": ([score(10.0, "r2"), score(2.0)], (None, None), (), 0),
    "one missing": ([score(1.0)], (R1, R1), (), 1),
    "one too many": ([score(1.0), score(2.0), score(2.0)], (R1, R1), (), 1),
    "a bit off": ([score(1.0), score(2.0000001)], (R1, R1), (), 1),
    "old weights": ([score(1.0), score(20.0, "r2")], (R1, R1), (), 1),
    "unknown weights": ([score(1.0), score(2.0, "r9")], (R1, R1), (), 1),
    "an error": ([score(1.0), NotReady("lost")], (R1, R1), (), 1),
    "no error where one is due": ([score(1.0), score(2.0)], (R1, R1), (1,), 1),
    "never answered": (None, (R1, R1), (), 1),
}


@pytest.mark.parametrize("call", CALLS)
def test_the_ledger_sees_every_loss_and_every_wrong_number(call):
    answers, (before, after), must_fail, violations = CALLS[call]
    ledger = Ledger({"app": {"r1": [1.0, 2.0], "r2": [10.0, 20.0]}})
    ask = Ask("score", "app", (0, 1), before, must_fail)
    ledger.asked(ask)
    if answers is not None:
        ledger.answered(ask, answers, after)
    ledger.close()
    assert ledger.n_violations == violations


def test_memory_that_keeps_growing_is_named_and_warm_up_is_not():
    memory = Memory(["app"])
    step = 3 * GROWTH_MIB / JUDGED_FROM
    memory.looks["leaks"] = [100 + 2 * step * i for i in range(JUDGED_FROM)]
    memory.looks["warms up"] = [100 + min(i, JUDGED_FROM // 3) * 9 for i in range(JUDGED_FROM)]
    (message,) = memory.grown()
    assert "leaks" in message
