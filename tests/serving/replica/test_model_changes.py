"""Model changes on a real Serve: slow downloads, moving branches and sleep."""

import asyncio
import logging
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import ray
from ray import serve
from support.processes import actors, kill
from support.serving import Gate, Ledger, client_of, get, until

from cluster.config import FakeGpuConfig
from cluster.errors import DeadlineExceeded
from cluster.runtime.ray_private import get_session_dir
from cluster.serving.app import assemble
from cluster.serving.replica.backends import SleepBackend
from cluster.serving.state.probes import call_all_replicas
from cluster.serving.status.status import snapshot

pytestmark = pytest.mark.ray
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])
APP = "downloads"


class Hub:
    """A backend factory with gated downloads and loads. A branch is a file holding a commit."""

    def __init__(self, folder):
        self.folder = folder
        for name in ("download", "load"):
            (folder / name).mkdir()
        self.download = Gate(folder / "download")
        self.load = Gate(folder / "load")

    def fetch(self, config):
        logging.getLogger("cluster.progress").info("Fetching %s", config.revision)
        self.download.pass_through()
        branch = self.folder / config.revision
        return replace(config, revision=branch.read_text()) if branch.exists() else config

    def __call__(self, config):
        self.load.pass_through()
        return SleepBackend(config, FakeGpuConfig(flops_per_token=0.0))


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    return Hub(tmp_path_factory.mktemp("hub"))


@pytest.fixture(scope="module")
def client(ray_cluster, configure, hub):
    """The application's first download lasts until a client has been told to retry."""
    (hub.folder / "main").write_text("first")
    options = {
        "num_replicas": 2,
        "ray_actor_options": {"num_cpus": 0},
        "user_config": {"revision": "main"},
    }
    config = configure(scheduler={"dedupe_s": 3600.0})
    application = assemble(config, make_backend=hub, replica_options=options)
    with hub.download.shut():
        target = serve.RunTarget(application, name=APP, route_prefix=None)
        serve.run_many([target], wait_for_applications_running=False)
        until(lambda: hub.download.n_held == 2)
        with pytest.raises(Exception, match="no replica has responded"):
            serve.get_deployment_handle("Batcher", APP).served.remote().result()
    with client_of(APP) as actor:
        until(lambda: revisions() == ["first"] * 2)
        yield actor
    serve.delete(APP)


def revisions():
    return [model.revision for model in snapshot(APP).models]


def call_replicas(method, *args):
    handle = serve.get_deployment_handle("Replica", APP)
    return asyncio.run(call_all_replicas(handle, method, *args, timeout_s=300))


def test_a_slow_start_logs_progress_and_no_traceback(client):
    logs = Path(get_session_dir(), "logs", "serve").glob(f"replica_{APP}_*")
    text = "".join(path.read_text() for path in logs)
    assert "Fetching main" in text
    assert "Traceback" not in text


def test_a_later_replica_loads_the_same_commit_after_the_branch_has_moved(client, hub):
    (hub.folder / "main").write_text("second")
    old = actors("Replica", APP)
    kill(*old.values())
    until(lambda: len(actors("Replica", APP).keys() - old.keys()) == 2 == len(revisions()))
    assert revisions() == ["first"] * 2


def test_replicas_score_while_downloading_and_load_one_at_a_time(client, hub):
    ledger = Ledger(client)
    before = revisions()
    with hub.load.shut():
        with hub.download.shut():
            call_replicas("reconfigure", {"revision": "next"})
            ledger.submit(4)
            ledger.check(*before)
        until(lambda: all(call_replicas("load_ticket")) and hub.load.n_held)
        ledger.submit(8)
        ledger.check(*before)
        assert hub.load.n_held == 1
    until(lambda: call_replicas("is_changing_model") == [False] * 2)
    ledger.submit(4)
    ledger.check("next")


def test_cached_rewards_are_not_returned_after_an_update_during_sleep(client):
    get(client.score.remote([[7, 8]]))
    get(client.sleep.remote())
    get(client.update_weights.remote({"score.weight": np.ones((1, 2))}, "v2", True))
    assert isinstance(get(client.score.remote([[7, 8]], 0, 1.0))[0], DeadlineExceeded)
    get(client.wake.remote())
    assert get(client.score.remote([[7, 8]]))[0].revision == "v2"


def test_calls_wait_while_no_replica_has_a_model(client, hub):
    def has_waiting_call():
        return serve.get_deployment_handle("Batcher", APP).state.remote().result().oldest_s > 0

    ledger = Ledger(client)
    n_held = hub.load.n_held
    with ThreadPoolExecutor(1) as thread, hub.load.shut():
        thread.submit(call_replicas, "reconfigure", {"revision": "large", "drop_old_first": True})
        until(lambda: hub.load.n_held == n_held + 2)
        assert revisions() == []
        calls = ledger.submit(4)
        until(has_waiting_call)
        assert ray.wait(calls, timeout=0)[0] == []
    ledger.check("large")
