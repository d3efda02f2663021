"""Calls of the client actor over a service of fake GPUs: what is scored, what goes wrong."""

import os
import sys
import time

import numpy as np
import pytest
import ray
from ray.exceptions import TaskCancelledError
from support.processes import actors
from support.serving import PATIENCE_S, sequences, until

from cluster.errors import InvalidInput
from cluster.serving.calls import Deadline
from cluster.serving.names import BATCHER, INGRESS, REPLICA
from cluster.serving.replica.backends import fake_reward
from cluster.types import Score

pytestmark = pytest.mark.ray
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])
PROMPT = [{"role": "user", "content": "What is 2 + 2?"}]


def get(ref):
    return ray.get(ref, timeout=PATIENCE_S)


def expected(encoder, conversations):
    return [fake_reward(encoder.encode(c).input_ids, "r1") for c in conversations]


def rewards(items):
    """Of an error, its code and item."""
    return [one.reward if isinstance(one, Score) else (one.code, one.item) for one in items]


def invalid(*items):
    return [("invalid_input", item) for item in items]


class Rollouts:
    """A worker whose tasks fail."""

    def broken(self):
        raise ValueError("the rollout broke")

    def lost(self):
        os._exit(1)


def pending_for_ever():
    """A reference to a task that no node can run."""

    @ray.remote(resources={"no such resource": 1})
    def never(): ...

    return never.remote()


def test_serve_runs_its_own_code_on_the_event_loop_of_each_part(plain_app):
    def has_own_thread(replica):
        return replica._replica_impl._user_callable_wrapper._run_user_code_in_separate_thread

    for part in (REPLICA, BATCHER, INGRESS):
        for process in actors(part, plain_app).values():
            assert get(process.__ray_call__.remote(has_own_thread)) is False


def test_every_form_of_a_conversation_is_scored_in_order_also_by_reference(client, encoder):
    ids = np.arange(1000, dtype=np.int32) % 250
    answer = {"role": "assistant", "content": "4"}
    chats = [[*PROMPT, answer], (PROMPT, "5"), "templated", [1, 2, 3], ids]
    wanted = expected(encoder, chats)
    scores = get(client.score.remote(chats))
    assert rewards(scores) == wanted
    assert [score.n_tokens for score in scores] == [encoder.encode(c).n_tokens for c in chats]
    assert rewards(get(client.score.remote([ray.put(ids), ray.put(chats[1]), "templated"]))) == [
        wanted[i] for i in (4, 1, 2)
    ]
    assert rewards(get(client.score.remote(ray.put(chats)))) == wanted
    assert get(client.score.remote([])) == []


def test_a_group_is_scored_like_its_conversations_one_by_one(client, encoder):
    responses = ["4", "5", "4"]
    for prompt in (PROMPT, PROMPT[0]["content"]):
        scores = get(client.score_group.remote(prompt, responses))
        assert rewards(scores) == expected(encoder, [(PROMPT, r) for r in responses])


def test_transforms_are_recorded_beside_the_raw_rewards_also_of_references(client):
    pairs = [(PROMPT, "4"), ray.put((PROMPT, "5")), ("Hi", "yes")]
    first, second, third = get(client.score.remote(pairs, transforms=["centre"]))
    assert rewards([first, second, third]) == rewards(get(client.score.remote(pairs)))
    half = (first.reward - second.reward) / 2
    found = [one.transformed_reward for one in (first, second, third)]
    assert found == pytest.approx([half, -half, 0.0])
    grouped = get(client.score_group.remote(PROMPT, ["4", "5"], transforms=["centre"]))
    assert [score.transformed_reward for score in grouped] == pytest.approx([half, -half])


def test_a_bad_item_or_reference_is_an_error_in_its_place_and_harms_no_other(client):
    make = ray.remote(num_cpus=0)(Rollouts)
    one, other = make.remote(), make.remote()
    bad = [[], [{"role": "user", "content": 5}], [10**6], one.broken.remote(), other.lost.remote()]
    items = get(client.score.remote(["a", *bad, ray.put([np.arange(3), np.arange(4)]), "b"]))
    first, *failed, last = items
    assert isinstance(first, Score)
    assert isinstance(last, Score)
    assert rewards(failed) == invalid(*range(1, 7))
    assert "the rollout broke" in failed[3].message
    assert "one reference per conversation" in failed[5].message
    with pytest.raises(InvalidInput, match="item 1"):
        get(client.score.remote(["a", [], 5], strict=True))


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


def test_what_is_there_is_scored_though_a_reference_is_pending(client):
    never = pending_for_ever()
    stream = client.score_stream.options(num_returns="streaming").remote(["there", never])
    index, item = get(next(stream))
    assert index == 0
    assert isinstance(item, Score)
    ray.cancel(stream)

    def found(deadline_s):
        return rewards(get(client.score.remote(["there", never], deadline_s=deadline_s)))

    found_in = (found(deadline_s) for deadline_s in (1.5, 6.0, 30.0))  # as busy as the machine is
    assert [item.reward, ("deadline_exceeded", 1)] in found_in
    ray.cancel(never)


def test_a_deadline_may_be_a_moment_on_the_callers_clock(client):
    for passed in ({"deadline": Deadline(time.time() - 60, 10.0)}, {"deadline_s": 0.0}):
        items = get(client.score.remote(["not scored yet"], **passed))
        assert rewards(items) == [("deadline_exceeded", 0)]
    [score] = get(client.score.remote(["a"], deadline=time.time() + PATIENCE_S))
    assert isinstance(score, Score)


def test_a_stream_yields_every_item_once(client, encoder):
    ids = sequences(100, np.random.default_rng(1))
    stream = client.score_stream.options(num_returns="streaming").remote([*ids, []])
    pairs = [ray.get(ref) for ref in stream]
    assert sorted(i for i, _ in pairs) == list(range(101))
    found = [item for _, item in sorted(pairs, key=lambda pair: pair[0])]
    assert rewards(found) == expected(encoder, ids) + invalid(100)


def test_a_cancelled_future_ends_and_the_service_goes_on(client, gate):
    with gate.shut():
        before = gate.n_held
        ref = client.score.remote(sequences(500, np.random.default_rng(4)))
        until(lambda: gate.n_held > before)
        ray.cancel(ref)
        with pytest.raises(TaskCancelledError):
            get(ref)
    assert len(get(client.score.remote(["after"]))) == 1
