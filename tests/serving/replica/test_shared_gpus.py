"""Replicas on a trainer's GPUs: each GPU has exactly one, whichever process dies or is replaced."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import psutil
import pytest
import ray
from pydantic import TypeAdapter
from ray import serve
from ray.serve.schema import ServeDeploySchema
from support.processes import actors
from support.serving import (
    TEST_TIMEOUT_S,
    Gate,
    GatedBackend,
    Ledger,
    client_of,
    get,
    until,
)

from cluster import ClusterConfig, RewardService
from cluster.config import EngineConfig
from cluster.config.loader import parse_config
from cluster.engine.device.process_locks import try_lock_until_exit
from cluster.engine.weights.memory import estimate_weight_bytes
from cluster.errors import ConfigError, DeadlineExceeded, ModelRefused
from cluster.launch.serve.deploy import deploy, wait_until_running
from cluster.launch.serve.footprints import list_footprints
from cluster.launch.serve.serve_config import APP_IMPORT_PATH
from cluster.serving.app import assemble
from cluster.serving.config_checks import find_regrouping_problem
from cluster.serving.replica import host_budget
from cluster.serving.replica.footprint import Footprint, summarize
from cluster.serving.status.snapshots import ReplicaGpus
from cluster.serving.status.status import snapshot

ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])
APP = "shared"


def is_alive(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def load_exclusively(folder, loading, scoring, config):
    """Simulate a GPU that records every load beside a live process."""
    for gpu in os.environ["CUDA_VISIBLE_DEVICES"].split(","):
        (folder / f"user-{gpu}-{os.getpid()}").touch()
        users = [int(each.name.split("-")[2]) for each in folder.glob(f"user-{gpu}-*")]
        if any(is_alive(pid) for pid in users if pid != os.getpid()):
            (folder / f"collision-{gpu}").touch()
    loading.pass_through()
    return GatedBackend(scoring, config)


@pytest.fixture(scope="module")
def trainer(ray_cluster):
    """A node whose GPUs and CPUs all belong to a placement group."""
    node = ray_cluster.add_node(num_cpus=4, num_gpus=4, object_store_memory=80 * 2**20)
    group = ray.util.placement_group([{"CPU": 1, "GPU": 1}] * 4, "STRICT_PACK")
    get(group.ready())
    yield
    ray.util.remove_placement_group(group)
    ray_cluster.remove_node(node)


@pytest.fixture
def gates(tmp_path):
    """The gates of every load and every forward pass."""
    folders = [tmp_path / "loading", tmp_path / "scoring"]
    for folder in folders:
        folder.mkdir()
    return [Gate(folder) for folder in folders]


@pytest.fixture
def share(trainer, configure, gates, tmp_path):
    """A function that deploys or redeploys on the given GPUs."""

    def run(gpus, **engine):
        config = configure(replica={"shared_gpus": gpus}, engine=engine)
        backend = partial(load_exclusively, tmp_path, *gates)
        serve.run(assemble(config, make_backend=backend), name=APP, route_prefix=None)

    yield run
    serve.delete(APP)
    assert not list(tmp_path.glob("collision-*"))


def list_holders():
    """Return the pid that `status` reports for each group of GPUs."""
    replicas = snapshot(APP).shared_gpus
    holders = {",".join(each.gpus): each.pid for each in replicas}
    assert len(holders) == len(replicas)
    return holders


def list_visible_devices():
    def read(_):
        assert os.environ["HIP_VISIBLE_DEVICES"] == os.environ["CUDA_VISIBLE_DEVICES"]
        return os.environ["CUDA_VISIBLE_DEVICES"]

    return sorted(get([each.__ray_call__.remote(read) for each in actors("Replica", APP).values()]))


@pytest.mark.ray
def test_killed_replicas_lose_no_reward_and_return_to_their_gpus(share, gates):
    loading, scoring = gates
    share([0, 1, 2, 3])
    with client_of(APP) as client:
        ledger = Ledger(client)
        for victims in (["2"], ["0", "1", "3"]):
            before = list_holders()
            n_held = scoring.n_held
            with scoring.shut():
                ledger.submit(24)
                until(lambda n=n_held: scoring.n_held >= n + 4)  # Every replica has a batch.
                for gpu in victims:
                    os.kill(before[gpu], signal.SIGKILL)
            ledger.check("r1")
            until(lambda: len(list_holders()) == 4)
            assert [gpu for gpu, pid in list_holders().items() if pid != before[gpu]] == victims
        assert list_visible_devices() == ["0", "1", "2", "3"]

        # A replacement that is still loading takes memory, so `sleep` has to wait for it.
        service = RewardService(client=client)
        with loading.shut():
            os.kill(list_holders()["1"], signal.SIGKILL)
            until(lambda: loading.n_held)
            with pytest.raises(DeadlineExceeded):
                service.sleep(2, deadline_s=1)
        service.sleep(2)
        loads = loading.n_held
        with ThreadPoolExecutor() as pool, loading.shut():
            waking = pool.submit(service.wake)
            until(lambda: loading.n_held == loads + 4)
        waking.result()
        ledger.submit(4)
        ledger.check("r1")


@pytest.mark.ray
def test_a_new_replica_waits_for_the_old_one_to_leave_its_gpus(share, gates):
    def is_waiting(_):
        return "CUDA_VISIBLE_DEVICES" not in os.environ

    _, scoring = gates
    share([0, 1])
    old = actors("Replica", APP)

    with client_of(APP) as client, ThreadPoolExecutor() as pool:
        ledger = Ledger(client)
        with scoring.shut():
            ledger.submit(12)
            until(lambda: scoring.n_held == 2)

            update = pool.submit(share, [0, 2, 1, 3], tensor_parallel=2)
            until(lambda: actors("Replica", APP).keys() - old.keys())
            [new] = [each for name, each in actors("Replica", APP).items() if name not in old]
            get(new.is_allocated.remote())
            assert not wait([update], timeout=2).done
            assert get(new.__ray_call__.remote(is_waiting))

        update.result()
        ledger.check("r1")
    until(lambda: list(list_holders()) == ["0,2", "1,3"])


@pytest.mark.ray
def test_a_config_file_changes_the_model_on_all_gpus(trainer, http_port, byte_tokenizer):
    """The file has no replica count, as under `serve run`."""

    def submit(revision, **app):
        replica = {"name": "Replica", "user_config": {"revision": revision}}
        args = {
            "engine": {"model": byte_tokenizer, "device": "cpu"},
            "replica": {"backend": "sleep", "shared_gpus": [0, 1]},
        }
        app |= {"name": APP, "route_prefix": None, "import_path": APP_IMPORT_PATH, "args": args}
        schema = ServeDeploySchema(
            proxy_location="HeadOnly",
            http_options={"host": "127.0.0.1", "port": http_port},
            applications=[app | {"deployments": [replica]}],
        )
        deploy(schema)
        list(wait_until_running(schema, TEST_TIMEOUT_S))
        return schema

    try:
        schema = submit("r1")
        before = list_holders()
        assert [line[:22] for line in list_footprints(schema)] == ["GPUs 0, 1 are not used"]
        submit("r2")
        assert [model.revision for model in snapshot(APP).models] == ["r2", "r2"]
        assert list_holders() == before
        with pytest.raises(ConfigError, match="HIP_VISIBLE_DEVICES=1,2; name GPUs from that"):
            submit("r2", runtime_env={"env_vars": {"HIP_VISIBLE_DEVICES": "1,2"}})
    finally:
        serve.delete(APP)


@pytest.mark.ray
def test_waiting_ends_if_only_one_of_the_gpus_cannot_load(trainer, configure):
    def load(config):
        if os.environ["CUDA_VISIBLE_DEVICES"] == "1":
            raise ModelRefused("GPU 1 is full")
        return GatedBackend(None, config)

    def run(gpus):
        app = assemble(configure(replica={"shared_gpus": gpus}), make_backend=load)
        target = serve.RunTarget(app, APP, route_prefix=None)
        serve.run_many([target], wait_for_applications_running=False)

    config = configure(replica={"shared_gpus": [0, 1]})
    args = TypeAdapter(ClusterConfig).dump_python(config, mode="json", exclude_defaults=True)
    schema = ServeDeploySchema(
        applications=[{"name": APP, "import_path": APP_IMPORT_PATH, "args": args}]
    )

    try:
        run([0, 1])
        with pytest.raises(ConfigError, match="GPU 1 is full"):
            list(wait_until_running(schema, TEST_TIMEOUT_S))
    finally:
        serve.delete(APP)


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        (([7], 1), ([*range(8)], 1), None),
        (([*range(8)], 1), ([*range(8)], 4), None),
        (([7], 1), (["GPU-5ebe"], 1), None),
        (([6, 7], 2), ([6, 7], 1), "divides among several"),
        (([0, 1, 2, 3], 2), ([0, 2, 1, 3], 2), "divides among several"),
        (([0, 1], 1), (["GPU-5ebe", "GPU-77aa"], 1), "in another way"),
    ],
)
def test_an_update_that_cannot_hand_over_its_gpus_is_rejected(old, new, problem):
    configs = (
        parse_config(
            ClusterConfig, {"replica": {"shared_gpus": gpus}, "engine": {"tensor_parallel": size}}
        )
        for gpus, size in (old, new)
    )
    found = find_regrouping_problem(*configs)
    assert problem in found if problem else found is None


def test_eight_replicas_are_described_in_two_lines():
    places = [ReplicaGpus("id", 1, (str(i),), (f"GPU-{i}ebe9f43-ac33",)) for i in range(8)]
    gpus, host = summarize([Footprint(each, "16 GiB", "Sleep needs.") for each in places[::-1]])
    assert gpus.startswith("On each of the GPUs 0 (GPU-0ebe9f43), 1 (GPU-1ebe9f43), ")
    assert gpus.endswith(", 7 (GPU-7ebe9f43), one of 8 replicas holds 16 GiB.")
    assert host == "Sleep needs."


@pytest.mark.parametrize(("room", "takes_turns"), [(8, False), (7, True), (1, True)])
def test_loads_take_turns_if_host_memory_is_short(monkeypatch, tmp_path, room, takes_turns):
    config = EngineConfig(model="tiny", device="cpu")
    usable = room * estimate_weight_bytes(config)
    monkeypatch.setattr(host_budget, "read_usable_host_bytes", lambda: usable)
    monkeypatch.setattr(host_budget, "get_lock_folder", lambda: tmp_path)
    with host_budget.admit_load(config, 8):
        assert try_lock_until_exit([tmp_path / "load"]) is not takes_turns
    assert ("discards its weights" in host_budget.describe_sleep(config, 8)) is takes_turns
    usable = estimate_weight_bytes(config) - 1
    refusal = pytest.raises(ModelRefused, match=r"host memory for each of 8 replicas \(.* for all")
    monkeypatch.setattr(host_budget, "get_lock_folder", lambda: tmp_path.parent)
    with refusal, host_budget.admit_load(config, 8):
        pass


@pytest.mark.parametrize(
    ("n_replicas", "usable_gib", "needed_gib"),
    [(8, 200, 14), (8, 559, 14), (8, 561, 112), (2, 200, 28)],
)
def test_replicas_share_a_copy_if_their_own_would_take_over_a_fifth(
    monkeypatch, tmp_path, n_replicas, usable_gib, needed_gib
):
    monkeypatch.setattr(host_budget, "estimate_weight_bytes", lambda _: 14 * 2**30)
    monkeypatch.setattr(host_budget, "read_usable_host_bytes", lambda: usable_gib * 2**30)
    monkeypatch.setattr(host_budget, "get_lock_folder", lambda: tmp_path)
    config = EngineConfig(device="cuda")
    registry = host_budget.select_sleep_registry(config, n_replicas)
    advice = host_budget.describe_sleep(config, n_replicas, registry is not None)
    assert f"needs {needed_gib}.0 GiB of host memory per machine" in advice
