"""Calls of the client actor over a service of fake GPUs: what is scored, what goes wrong."""

import os
import time

import numpy as np
import pytest
import ray
from ray.exceptions import PendingCallsLimitExceeded, TaskCancelledError
from support.processes import actors
from support.serving import PATIENCE_S, expected, get, sequences, until

from cluster import RewardClient, Score, connect, disconnect
from cluster.errors import InvalidInput
from cluster.serving.calls import Deadline
from cluster.serving.client import named_actors

pytestmark = pytest.mark.ray
PROMPT = [{"role": "user", "content": "What is 2 + 2?"}]


def rewards(items):
    """Of an error, its code and item."""
    return [one.reward if isinstance(one, Score) else (one.code, one.item) for one in items]


@pytest.fixture
def never(ray_cluster):
    """A reference to a task that no node can run."""
    ref = ray.remote(resources={"no such resource": 1})(lambda: None).remote()
    yield ref
    ray.cancel(ref)


def test_serve_runs_its_own_code_on_the_event_loop_of_each_part(plain_app):
    def has_own_thread(replica):
        return replica._replica_impl._user_callable_wrapper._run_user_code_in_separate_thread

    for part in ("Replica", "Batcher", "Ingress"):
        for process in actors(part, plain_app).values():
            assert get(process.__ray_call__.remote(has_own_thread)) is False


def test_every_form_of_a_conversation_is_scored_in_order_also_by_reference(client, encoder):
    ids = np.arange(1000, dtype=np.int32) % 250
    chats = [[*PROMPT, {"role": "assistant", "content": "4"}], (PROMPT, "5"), [1, 2], ids, "text"]
    for given in (chats, ray.put(chats), [*map(ray.put, chats[:-1]), chats[-1]]):
        scores = get(client.score.remote(given))
        assert rewards(scores) == expected(encoder, chats)
    assert [score.n_tokens for score in scores] == [encoder.encode(c).n_tokens for c in chats]
    assert get(client.score.remote([])) == []


def test_responses_to_one_prompt_are_transformed_as_a_group_beside_their_rewards(client, encoder):
    four, five = expected(encoder, [(PROMPT, "4"), (PROMPT, "5")])
    pairs = [(PROMPT, "4"), ray.put((PROMPT, "5")), ("Another prompt", "yes")]
    for ref in (
        client.score.remote(pairs, transforms=["centre"]),
        client.score_group.remote(PROMPT, ["4", "5"], transforms=["centre"]),
        client.score_group.remote(PROMPT[0]["content"], ["4", "5"], transforms=["centre"]),
    ):
        assert rewards(get(ref)[:2]) == [four, five]
        centred = [score.transformed_reward for score in get(ref)[:2]]
        assert centred == pytest.approx([(four - five) / 2, (five - four) / 2])


def test_a_bad_item_or_reference_is_an_error_in_its_place_and_harms_no_other(client, encoder):
    task = ray.remote(num_cpus=0, max_retries=0)
    broken, lost = task(lambda: 1 / 0).remote(), task(lambda: os._exit(1)).remote()
    bad = [broken, ray.put([np.arange(3)] * 2), lost, [], [{"role": "user", "content": 5}], [10**6]]
    first, *failed, last = get(client.score.remote(["a", *bad, "b"]))
    assert rewards([first, last]) == expected(encoder, "ab")
    assert rewards(failed) == [("invalid_input", item) for item in range(1, 7)]
    assert "division by zero" in failed[0].message
    assert "one reference per conversation" in failed[1].message


@pytest.mark.parametrize(
    ("method", "arguments", "options", "why"),
    [
        ("score", ["just one chat"], {}, "list"),
        ("score", [("Hi", "a pair without a list")], {}, "list"),
        ("score_group", ["Hi", "abc"], {}, "list of strings"),
        ("score", [["a"]], {"priority": 10**400}, "priority"),
        ("score", [["a"]], {"priority": "high"}, "priority"),
        ("score", [["a"]], {"deadline_s": "5"}, "deadline"),
        ("score", [["a"]], {"transforms": ["center"]}, "centre"),
    ],
)
def test_a_malformed_call_is_refused_as_a_whole(client, method, arguments, options, why):
    with pytest.raises(InvalidInput, match=why):
        get(getattr(client, method).remote(*arguments, **options))


def test_what_is_there_is_scored_though_a_reference_is_pending(client, never):
    stream = client.score_stream.options(num_returns="streaming").remote(["there", never])
    _, score = get(next(stream))
    ray.cancel(stream)
    deadlines = (1.5, 6.0, 30.0)  # as busy as the machine is
    tries = (get(client.score.remote(["there", never], deadline_s=each)) for each in deadlines)
    assert [score.reward, ("deadline_exceeded", 1)] in map(rewards, tries)


def test_a_deadline_may_be_a_moment_on_the_callers_clock(client):
    for passed in ({"deadline": Deadline(time.time() - 60, 10.0)}, {"deadline_s": 0.0}):
        items = get(client.score.remote(["not scored yet"], **passed))
        assert rewards(items) == [("deadline_exceeded", 0)]
    [score] = get(client.score.remote(["a"], deadline=time.time() + PATIENCE_S))
    assert isinstance(score, Score)


def test_a_stream_yields_every_item_once(client, encoder):
    ids = sequences(100, np.random.default_rng(1))
    stream = client.score_stream.options(num_returns="streaming").remote([*ids, []])
    indices, items = zip(*sorted(map(get, stream)), strict=True)
    assert indices == tuple(range(101))
    assert rewards(items) == [*expected(encoder, ids), ("invalid_input", 100)]


def test_a_cancelled_future_ends_and_the_service_goes_on(client, gate):
    with gate.shut():
        before = gate.n_held
        ref = client.score.remote(sequences(500, np.random.default_rng(4)))
        until(lambda: gate.n_held > before)
        ray.cancel(ref)
        with pytest.raises(TaskCancelledError):
            get(ref)
    assert len(get(client.score.remote(["after"]))) == 1


def test_a_caller_that_never_waits_is_stopped_in_time(plain_app, never, monkeypatch):
    monkeypatch.setattr(named_actors, "MAX_PENDING_CALLS", 3)
    named_actors.create_actor(RewardClient, f"{plain_app}/bounded", plain_app)
    bounded = connect(plain_app, name="bounded")
    with pytest.raises(PendingCallsLimitExceeded):
        [bounded.score.remote([never]) for _ in range(5)]
    disconnect(plain_app, name="bounded")
