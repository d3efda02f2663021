"""Client actors by their names, and the clients that scripts use: they outlive actors and jobs."""

import asyncio
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import ray
from ray import serve
from ray.exceptions import PendingCallsLimitExceeded
from support.serving import PATIENCE_S, sequences, until

from cluster.errors import DeadlineExceeded, InvalidInput, NotReady
from cluster.serving.client import actor as client_actors
from cluster.serving.client.actor import RewardClient, create_actor
from cluster.serving.client.connect import AsyncRewardService, RewardService, connect, disconnect
from cluster.serving.names import NAMESPACE
from cluster.serving.ray_session import announced
from cluster.serving.replica.backends import fake_reward
from cluster.types import Score

pytestmark = pytest.mark.ray
APP = "plain"


def get(ref):
    return ray.get(ref, timeout=PATIENCE_S)


def expected(encoder, conversations):
    return [fake_reward(encoder.encode(c).input_ids, "r1") for c in conversations]


def is_scored(service):
    [score] = service.score(["a"], deadline_s=PATIENCE_S)
    return isinstance(score, Score)


def test_the_same_name_is_the_same_actor_for_every_caller_and_from_any_namespace(client):
    again = connect(APP, name=APP, detached=False)
    assert again._actor_id == client._actor_id
    assert ray.get_actor(f"{APP}/{APP}", namespace=NAMESPACE)._actor_id == client._actor_id
    first, second = (connect(APP, name="of-node", per_node=True, detached=False) for _ in range(2))
    assert first._actor_id == second._actor_id != client._actor_id
    assert is_scored(RewardService(client=second))
    ray.kill(second)


def test_threads_and_tasks_share_one_service(client, encoder):
    service, tasks = RewardService(client=client), AsyncRewardService(client=client)
    calls = [[f"text {n}", ("Hi", f"answer {n}")] for n in range(8)]

    async def main():
        return await asyncio.gather(*map(tasks.score, calls))

    with ThreadPoolExecutor(8) as pool:
        found = [*pool.map(service.score, calls), *asyncio.run(main())]
    wanted = [expected(encoder, call) for call in calls]
    assert [[score.reward for score in scores] for scores in found] == 2 * wanted


def test_strict_raises_the_first_error_as_itself(client, gate):
    with pytest.raises(InvalidInput, match="item 1") as caught:
        RewardService(client=client).score(["a", []], strict=True)
    assert type(caught.value) is InvalidInput, "not Ray's error around it"
    service = AsyncRewardService(client=client)
    chats = [("Hi", "late one"), ("Hi", "late two")]
    with gate.shut():
        late = asyncio.run(service.score(chats, deadline_s=0.2))
        with pytest.raises(DeadlineExceeded):
            asyncio.run(service.score(chats, deadline_s=0.2, strict=True))
    assert [type(one) for one in late] == [DeadlineExceeded] * 2


def test_a_stream_survives_the_death_of_its_client_actor(client, encoder, gate):
    ids = sequences(400, np.random.default_rng(2))
    found = {}
    with gate.shut():
        gate.admit_one()
        stream = RewardService(client=client).stream(ids)
        found.update([next(stream)])
        ray.kill(client, no_restart=False)  # most of the call is still to be scored
    for i, item in stream:
        assert i not in found, "yielded twice"
        found[i] = item
    assert [found[i].reward for i in range(400)] == expected(encoder, ids)


def test_a_stream_that_is_dropped_cancels_what_is_left(client, gate):
    batcher = serve.get_deployment_handle("Batcher", APP)
    before = batcher.totals.remote().result().items
    with gate.shut():
        gate.admit_one()
        stream = RewardService(client=client).stream(sequences(3000, np.random.default_rng(7)))
        next(stream)
        assert batcher.state.remote().result().queued_items > 0
        stream.close()
        until(lambda: batcher.state.remote().result().queued_items == 0)
    assert batcher.totals.remote().result().items - before < 3000


def test_a_service_of_a_given_actor_ends_with_it(client):
    gone = connect(APP, name="gone")
    service = RewardService(client=gone)
    assert is_scored(service)
    disconnect(APP, name="gone")
    [(index, late)] = service.stream(["a"], deadline_s=0.5)
    assert index == 0
    assert isinstance(late, DeadlineExceeded)
    for call in (service.score, lambda chats: list(service.stream(chats))):
        with pytest.raises(NotReady, match="connect"):
            call(["a"])


@pytest.fixture
def _news_of_deaths_is_late(monkeypatch):
    """Ray's look-up of a name answers thrice more with an actor that has been killed."""
    dead = []
    names = {}
    kill, look_up = ray.kill, ray.get_actor

    def late_kill(actor, *, no_restart=True):
        kill(actor, no_restart=no_restart)
        dead.extend([actor] * 3)

    def late_look_up(name, namespace=None):
        if dead and names.get(dead[-1]._actor_id) == name:
            return dead.pop()
        found = look_up(name, namespace)
        names[found._actor_id] = name
        return found

    monkeypatch.setattr(ray, "kill", late_kill)
    monkeypatch.setattr(ray, "get_actor", late_look_up)


@pytest.mark.usefixtures("_news_of_deaths_is_late")
def test_who_connects_after_a_death_gets_a_living_actor(plain_app):
    for _ in range(2):  # creates it, finds it
        connect(plain_app, name="late-news")
    assert disconnect(plain_app, name="late-news")
    assert not disconnect(plain_app, name="late-news")
    assert is_scored(RewardService(client=connect(plain_app, name="late-news")))
    assert disconnect(plain_app, name="late-news")
    service = RewardService(plain_app)
    assert is_scored(service)
    connect(plain_app)  # finds it
    for ask in (lambda: is_scored(service), lambda: not service.is_sleeping()):
        ray.kill(service.client)
        assert ask()
    assert disconnect(plain_app)


def test_an_app_that_is_not_there_holds_up_nobody_who_has_a_deadline(ray_cluster):
    client = connect("no-such-app", name="waiting", wait=True)
    patient = client.score.remote(["a"])
    [late] = get(client.score.remote(["a"], deadline_s=1.0))
    assert isinstance(late, DeadlineExceeded)
    with pytest.raises(DeadlineExceeded):
        get(client.ready.remote(1.0))
    assert ray.wait([patient], timeout=0) == ([], [patient])
    disconnect("no-such-app", name="waiting")


def test_a_service_in_another_ray_is_told_with_the_way_by_http(ray_cluster, monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))  # where services are announced
    url = "http://127.0.0.1:8000"
    with (
        announced("127.0.0.1:6379", ["elsewhere"], url),
        pytest.raises(NotReady, match=f"REWARD_CLUSTER_URL={url}"),
    ):
        connect("elsewhere")


def test_a_caller_that_never_waits_is_stopped_before_the_actor_is_full(client, monkeypatch):
    monkeypatch.setattr(client_actors, "MAX_CALLS", 3)
    create_actor(RewardClient, f"{APP}/bounded", APP)

    @ray.remote(resources={"no such resource": 1})
    def never(): ...

    pending = never.remote()
    for _ in range(2):  # who creates the actor, and who finds it
        bounded = connect(APP, name="bounded")
        with pytest.raises(PendingCallsLimitExceeded):
            [bounded.score.remote([pending]) for _ in range(5)]
    disconnect(APP, name="bounded")
    ray.cancel(pending)


OTHER_JOB = """
import ray, sys
from cluster.serving.client.connect import connect
ray.init(address=sys.argv[1], log_to_driver=False, namespace="another")
bound = connect(sys.argv[2])
kept = connect(sys.argv[2], name="kept", detached=True)
assert ray._private.worker.global_worker._filter_logs_by_job, "prints what other jobs print"
print(len(ray.get(bound.score.remote(["a"]))), len(ray.get(kept.score.remote(["a"]))))
print(ray.get_runtime_context().get_job_id())
"""


def test_a_client_ends_with_its_job_unless_it_is_detached(ray_cluster, client):
    done = subprocess.run(
        [sys.executable, "-c", OTHER_JOB, ray_cluster.address, APP],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=True,
    )
    counts, job = done.stdout.split("\n")[:2]
    assert counts == "1 1"

    def there():
        return {entry["name"] for entry in ray.util.list_named_actors(all_namespaces=True)}

    until(lambda: f"{APP}@{job}" not in there())
    assert is_scored(RewardService(client=ray.get_actor(f"{APP}/kept", namespace=NAMESPACE)))
    assert disconnect(APP, name="kept")
