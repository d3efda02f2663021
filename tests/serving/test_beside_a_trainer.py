"""Sleep mode and weight updates: no call is lost and no stale weights score, even if processes are
killed."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import httpx
import numpy as np
import pytest
import ray
import torch
from click.testing import CliRunner
from support.processes import actors, kill
from support.serving import TEST_TIMEOUT_S, Ledger, client_of, deployed, until

from cluster import RewardService, connect
from cluster.cli import main
from cluster.config import FakeGpuConfig
from cluster.errors import InvalidInput, NotReady
from cluster.serving.replica.backends import SleepBackend
from cluster.serving.status.status import snapshot

pytestmark = pytest.mark.ray
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

APP = "sleeper"
BODY = np.ones((2, 3), np.float32)
HEAD = torch.ones(1, 2, dtype=torch.bfloat16)
ALL_TENSORS = {"model.weight": BODY, "score.weight": HEAD}


class UpdatableBackend(SleepBackend):
    """Reports each tensor's first byte in `architecture`. All-zero tensors raise MemoryError."""

    def __init__(self, config):
        super().__init__(config, FakeGpuConfig(flops_per_token=0.0))
        self.first_bytes = dict.fromkeys(self.shapes)

    def load_weights(self, tensors, version):
        if not all(packed.raw.any() for packed in tensors.values()):
            raise MemoryError("secret")
        self.first_bytes |= {name: int(packed.raw[0]) for name, packed in tensors.items()}
        self.info = replace(self.info, revision=version, architecture=str(self.first_bytes))


@pytest.fixture(scope="module")
def trainer(ray_cluster, configure):
    config = configure(scheduler={"max_queued_tokens": 2048, "dedupe_s": 0.0})
    app = deployed(config, APP, {"num_replicas": 2}, UpdatableBackend, route_prefix=f"/{APP}")
    with app, client_of(APP) as client:
        yield RewardService(client=client)


@pytest.fixture(autouse=True)
def wake_afterwards(trainer):
    yield
    trainer.wake()


@pytest.fixture
def ledger(trainer):
    return Ledger(trainer.client)


@pytest.fixture
def http(http_port):
    with httpx.Client(
        base_url=f"http://127.0.0.1:{http_port}/{APP}", timeout=TEST_TIMEOUT_S
    ) as made:
        yield made


def revisions():
    return {model.revision for model in snapshot(APP).models}


def restart(*parts):
    """Kill the processes of these deployments, and wait until their replacements serve."""

    def running():
        return {name: actor for part in parts for name, actor in actors(part, APP).items()}

    old = running()
    kill(*old.values())
    until(lambda: len(running().keys() - old.keys()) == len(old) and snapshot(APP).serves)


def check_waiting(refs):
    until(lambda: snapshot(APP).queue.queued_items > 0)
    assert not ray.wait(refs, timeout=0.5)[0]


@pytest.mark.parametrize("level", [1, 2])
def test_calls_wait_between_the_sleep_and_wake_commands(trainer, ledger, ray_cluster, level):
    options = f"--address={ray_cluster.address} --deadline={TEST_TIMEOUT_S} --app"
    assert "no application 'none'" in CliRunner().invoke(main, f"sleep {options} none").output
    ledger.submit(6)
    assert "is asleep" in CliRunner().invoke(main, f"sleep --level={level} {options} {APP}").output
    check_waiting(ledger.submit(6))
    assert trainer.is_sleeping() is True
    assert snapshot(APP).queue.asleep == level
    assert "is awake" in CliRunner().invoke(main, f"wake {options} {APP}").output
    ledger.check(*revisions())
    assert trainer.is_sleeping() is False
    assert snapshot(APP).queue.asleep == 0


def test_the_service_stays_asleep_when_its_processes_are_replaced(trainer):
    """A client that connects during sleep can tokenize, although no replica has a model."""
    before = revisions()
    trainer.sleep()
    restart("Replica", "Batcher")
    until(lambda: snapshot(APP).queue.asleep == 1)
    ledger = Ledger(connect(APP, name="newcomer"))
    check_waiting(ledger.submit(6))
    trainer.wake()
    ledger.check(*before)


def test_http_sleep_routes_match_vllm_and_errors_mention_sleep(trainer, http):
    for level in ("3", "deep", "9" * 5000):
        assert http.post(f"/sleep?level={level}").json()["error"]["code"] == "invalid_input"

    assert http.post("/sleep?level=2").status_code == http.get("/readyz").status_code == 200
    assert http.get("/is_sleeping").json() == {"is_sleeping": True}

    filling = {"conversations": [{"ids": [7] * 1900}]}
    long = {"conversations": [{"ids": [i] * 300} for i in range(1, 5)]}
    late = {"conversations": [{"ids": [5]}], "deadline_s": 0.2}
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(http.post, "/v1/score", json=filling)
        until(lambda: snapshot(APP).queue.queued_items > 0)
        responses = [http.post("/v1/score", json=body) for body in (long, late)]
        assert not waiting.done()
        assert http.post("/wake_up").status_code == 200

    for response, code in zip(responses, ("overloaded", "deadline_exceeded"), strict=True):
        error = response.json()["results"][0]["error"]
        assert error["code"] == code
        assert "the application is asleep" in error["message"]
    assert http.get("/is_sleeping").json() == {"is_sleeping": False}
    assert waiting.result().json()["revision"] in revisions()


def test_new_weights_serve_from_the_next_batch_on_and_after_a_restart(trainer, ledger):
    before = revisions()
    earlier = Ledger(trainer.client)
    earlier.submit(12)
    trainer.update_weights(ALL_TENSORS, "v2")
    ledger.submit(6)
    ledger.check("v2")
    earlier.check(*before, "v2")
    trainer.update_weights(iter([("score.weight", HEAD)]), "v3", partial=True)
    trainer.sleep(2)
    until(lambda: snapshot(APP).queue.asleep == 2)
    trainer.wake()
    restart("Replica")
    ledger.submit(6)
    ledger.check("v3")


def test_concurrent_updates_lose_no_tensor(trainer):
    def update(name, shape):
        tensors = {name: np.full(shape, 7, np.uint8).view(np.float16)}
        with suppress(NotReady):  # the concurrent update superseded this one
            trainer.update_weights(tensors, f"only {name}", partial=True)

    trainer.update_weights(ALL_TENSORS, "before partial")
    with ThreadPoolExecutor() as pool:
        list(pool.map(update, ALL_TENSORS, [(2, 6), (1, 4)]))
    for parts in ([], ["Replica"]):
        restart(*parts)
        until(lambda: len(revisions()) == 1)
        shown = {model.architecture for model in snapshot(APP).models}
        assert shown == {str(dict.fromkeys(ALL_TENSORS, 7))}


def test_weights_that_cannot_be_loaded_are_reported_and_none_of_them_scores(trainer, ledger):
    with pytest.raises(NotReady, match=r"'v3.2' could not be loaded \(MemoryError\)"):
        trainer.update_weights({**ALL_TENSORS, "model.weight": 0 * BODY}, "v3.2")
    ledger.submit(3)
    restart("Replica")  # replacements must start, or nothing could accept the next version
    trainer.update_weights(ALL_TENSORS, "v3.3")
    ledger.check("v3.3")


def test_a_version_names_one_set_of_weights(trainer):
    for _ in range(2):  # a retry, as after a timeout
        trainer.update_weights(ALL_TENSORS, "v3.1")
    with pytest.raises(InvalidInput, match="choose a new version"):
        trainer.update_weights({**ALL_TENSORS, "model.weight": 2 * BODY}, "v3.1")
    trainer.update_weights({**ALL_TENSORS, "model.weight": 2 * BODY}, "later")
    for tensors in ({"model.weight": 3 * BODY}, {"score.weight": HEAD}):
        with pytest.raises(InvalidInput, match="choose a new version"):
            trainer.update_weights(tensors, "v3.1", partial=True)
    assert revisions() == {"later"}
    trainer.update_weights({"model.weight": BODY}, "v3.1", partial=True)  # a rollback
    assert revisions() == {"v3.1"}


@pytest.mark.parametrize(
    ("tensors", "message"),
    [
        ({**ALL_TENSORS, "other": HEAD}, "no tensor 'other'"),
        ({**ALL_TENSORS, "score.weight": BODY}, r"shape \[2, 3\]; expected \[1, 2\]"),
        ({**ALL_TENSORS, "score.weight": HEAD.int()}, "int32"),
        ({"score.weight": HEAD}, "'model.weight' is missing"),
        ({**ALL_TENSORS, "score.weight": HEAD * torch.nan}, "'score.weight' contains nan"),
        ({}, "no tensor"),
    ],
)
def test_an_invalid_weight_update_changes_nothing(trainer, tensors, message):
    before = revisions()
    with pytest.raises(InvalidInput, match=message):
        trainer.update_weights(tensors, "wrong")
    assert revisions() == before


def test_lost_weights_block_scoring_until_they_are_published_again(trainer, ledger, http):
    trainer.update_weights(ALL_TENSORS, "v4")
    named = ray.util.list_named_actors(all_namespaces=True)
    [owner] = [each for each in named if each["name"].startswith(f"weights:{APP}:")]
    ray.kill(ray.get_actor(**owner))
    restart("Replica")
    ledger.submit(3)
    until(lambda: {"v4" in (m.load_error or "") for m in snapshot(APP).models} == {True})
    refused = http.post("/v1/score", json={"conversations": [{"ids": [7]}]})
    assert refused.status_code == 503
    assert "'v4' are lost; publish them again" in refused.json()["results"][0]["error"]["message"]
    with pytest.raises(InvalidInput, match="choose a new version"):
        trainer.update_weights({**ALL_TENSORS, "model.weight": 2 * BODY}, "v4")
    trainer.update_weights(ALL_TENSORS, "v4")
    ledger.check("v4")


def test_an_application_that_is_deployed_again_is_awake(ray_cluster, configure):
    for _ in range(2):
        with deployed(configure(), "again", {}), client_of("again") as client:
            assert not ray.get(client.is_sleeping.remote())
            assert ray.get(client.score.remote([np.array([7, 8])]))[0].revision == "r1"
            ray.get(client.sleep.remote())
            assert ray.get(client.is_sleeping.remote())
