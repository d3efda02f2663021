"""The circuit breaker stops `failed=` from substituting rewards when nearly all samples fail."""

import asyncio
import pickle

import pytest
from support.http import made_score

from cluster import rewards_of
from cluster.data.failures import CircuitBreaker
from cluster.engine.device.memory_errors import make_memory_error
from cluster.errors import ConfigError, InvalidInput, NotFinite, ScoringFailed, TooLong
from cluster.integrations.policy_text import score_samples_async
from cluster.rewards.groups import make_lone_member_error
from cluster.rewards.workers.main import make_timeout_error

GOOD = made_score(1.0)
BAD = ScoringFailed("the replica died")
LATE = [TooLong("too long"), make_timeout_error(5), make_lone_member_error()]


def test_a_batch_in_which_nearly_everything_fails_gets_no_substitutes():
    assert rewards_of([GOOD] * 100 + [BAD] * 900, failed=0) == [1] * 100 + [0] * 900
    with pytest.raises(ScoringFailed, match=r"item 99: .* 901 of the last 1000") as raised:
        rewards_of([GOOD] * 99 + [BAD] * 901, failed=0)
    assert not raised.value.sample_fault


def test_a_breaker_tolerates_one_bad_group_but_not_a_lasting_failure():
    breaker = CircuitBreaker()
    rewards_of([GOOD] * 10_000, 0, breaker=breaker)
    assert rewards_of([BAD] * 64, 0, breaker=breaker) == [0] * 64
    with pytest.raises(ScoringFailed):
        rewards_of([BAD] * 64, 0, breaker=breaker)
    assert rewards_of([GOOD], 0, breaker=breaker) == [1]
    assert rewards_of([BAD], 0, breaker=pickle.loads(pickle.dumps(breaker))) == [0]


def test_masking_stops_when_nearly_everything_fails():
    with pytest.raises(NotFinite, match="32 of the last 32"):
        rewards_of([NotFinite("NaN weights")] * 32, failed=None)


def test_the_environment_sets_the_threshold(monkeypatch):
    monkeypatch.setenv("REWARD_CLUSTER_MAX_FAILURE_RATE", "1")
    assert rewards_of([BAD] * 200, failed=None) == [None] * 200
    monkeypatch.setenv("REWARD_CLUSTER_MAX_FAILURE_RATE", "90%")
    with pytest.raises(ConfigError, match="a number from 0 to 1"):
        rewards_of([BAD], failed=0)


@pytest.mark.parametrize("late", LATE)
def test_the_longest_responses_may_come_last_but_hide_no_fault(late):
    breaker = CircuitBreaker()
    step = [GOOD] * 6144 + [late] * 2048
    assert [rewards_of([one], 0, breaker=breaker) for one in step] == [[1]] * 6144 + [[0]] * 2048
    with pytest.raises(ScoringFailed, match="the replica died"):
        rewards_of([late, BAD] * 128, 0, breaker=breaker)


@pytest.mark.parametrize("late", LATE)
def test_a_limit_raises_until_a_sample_meets_it(late):
    breaker = CircuitBreaker()
    with pytest.raises(type(late), match="200 of the last 200"):
        rewards_of([late] * 200, 0, breaker=breaker)
    assert rewards_of([late, GOOD], 0, breaker=breaker) == [0, 1]
    assert rewards_of([late] * 200, 0, breaker=CircuitBreaker(1)) == [0] * 200


async def test_overlong_chats_may_overtake_the_first_reward():
    model = asyncio.Future()
    waiting = asyncio.create_task(score_samples_async(lambda _: model, [("Q", "A")], None))
    await asyncio.sleep(0)
    assert rewards_of(LATE[:1] * 200, 0) == [0] * 200
    model.set_result([GOOD])
    await waiting


def test_a_device_that_has_lost_its_memory_opens_the_breaker():
    breaker = CircuitBreaker()
    rewards_of([GOOD] * 128, 0, breaker=breaker)
    error = make_memory_error(1200, longest_scored=1000)
    with pytest.raises(ScoringFailed, match="no substitute is used"):
        rewards_of([error] * 128, 0, breaker=breaker)


async def test_the_calls_of_a_slower_reward_do_not_hide_that_nothing_fits():
    breaker = CircuitBreaker()

    async def run_step():
        judge = asyncio.Future()
        waiting = asyncio.create_task(score_samples_async(lambda _: judge, [("Q", "A")], None))
        await asyncio.sleep(0)
        try:
            rewards_of(LATE[:1] * 128, 0, breaker=breaker)
        finally:
            judge.set_result([GOOD])
            await waiting

    await run_step()

    with pytest.raises(TooLong, match="no substitute is used"):
        await run_step()


UNCOUNTED = [
    InvalidInput("the response ends in its reasoning", kind="unfinished_reasoning"),
    *LATE[1:],
]


@pytest.mark.parametrize("cause", UNCOUNTED)
def test_a_quoted_message_does_not_disable_the_breaker(cause):
    error = ScoringFailed(cause.message)

    with pytest.raises(ScoringFailed, match="no substitute is used"):
        rewards_of([GOOD] + [error] * 200, failed=-1)


@pytest.mark.parametrize("cause", UNCOUNTED)
def test_a_cause_is_recognized_by_its_kind(cause):
    error = type(cause)("in other words", kind=cause.kind).blame_sample()

    assert rewards_of([GOOD] + [error] * 200, failed=-1) == [1] + [-1] * 200
