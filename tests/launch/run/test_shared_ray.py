"""Jobs on a Ray cluster of two nodes that someone else has started."""

import json
import os
import signal
import socket
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest
from support.jobs import (
    FUNCTION,
    MODEL,
    RUN,
    TINY,
    Job,
    find_leaks,
    install,
    list_processes,
    script,
    share,
)
from support.serve_command import LOOPBACK, python, ray_node, run
from support.serving import until

from cluster.launch.serve.local_cluster import free_port

pytestmark = pytest.mark.ray
RAY = [f"{sys.prefix}/bin/ray"]
TRAIN = f"{RUN} rewards.yaml -- python train.py"
GPUS = "CUDA_VISIBLE_DEVICES"
# `ray start` refuses to add a node to a cluster on loopback.
SECOND_NODE = """
import signal, sys
from ray._private.node import Node
from ray._private.parameter import RayParams
node = Node(RayParams(
    gcs_address=sys.argv[1], temp_dir=sys.argv[2], node_ip_address="127.0.0.1", num_cpus=2,
    num_gpus=1, object_store_memory=2**27, min_worker_port=0, max_worker_port=0,
    dashboard_agent_listen_port=0,
))
print("Ray runtime started", flush=True)
signal.pause()
"""
LEFTOVERS = """
import ray, time
from ray.experimental.internal_kv import _internal_kv_list
ray.init(log_to_driver=False)
while found := ray.util.list_named_actors(True) + _internal_kv_list("", namespace="reward-cluster"):
    print(found, flush=True)
    time.sleep(2)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    port = free_port()
    dashboard = free_port()
    with ExitStack() as stack:
        scratch = stack.enter_context(TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True))
        env = install(home) | {"RAY_TMPDIR": scratch, "RAY_AUTH_MODE": "disabled"}
        env |= {"RAY_worker_niceness": "0"}
        # The folder and the variables of `ray start` belong to another experiment.
        other = Job(home / "other", FUNCTION, 100).folder

        env |= LOOPBACK
        stale = env | {"REWARD_CLUSTER_APP": "reward", "BONUS": "1000"}
        words = f"""start --block --head --port={port} --dashboard-port={dashboard} --num-cpus=2
            --num-gpus=1 --object-store-memory={2**27} --min-worker-port=0 --max-worker-port=0
            --dashboard-agent-listen-port={free_port()} --ray-client-server-port={free_port()}"""
        stack.enter_context(ray_node(words.split(), stale | {GPUS: "2"}, other / "head.log", RAY))
        env["RAY_ADDRESS"] = f"127.0.0.1:{port}"
        words = ["-c", SECOND_NODE, env["RAY_ADDRESS"], f"{scratch}/second"]
        worker = stack.enter_context(ExitStack())
        worker.enter_context(
            ray_node(words, stale | {GPUS: "5"}, other / "second.log", [sys.executable])
        )
        env["RAY_API_SERVER_ADDRESS"] = f"http://127.0.0.1:{dashboard}"
        yield SimpleNamespace(env=env, folder=Path(scratch), lose_worker=worker.close, other=other)


def test_two_jobs_never_meet_and_leave_nothing(cluster, tmp_path):
    submitted = Job(tmp_path / "a", FUNCTION, 1)
    direct = Job(tmp_path / "b", FUNCTION, 2)
    flags = """--submission-id a --runtime-env-json '{"env_vars": {"BONUS": "10"}}'"""
    with submitted.launched(f"ray job submit --working-dir . {flags} -- {TRAIN}", cluster.env):
        assert submitted.ask("on_each_node(hook)") == [11, 11]
        with direct.launched(TRAIN, cluster.env | {"JUDGE_KEY": "not-for-logs"}):
            assert direct.ask("[hook(), *on_each_node(futures)]") == [2, [2], [2]]
            assert submitted.ask("on_each_node(futures)") == [[11], [11]]
            for secret in ("not-for-logs", direct.getenv("REWARD_API_KEY")):
                assert find_leaks(secret, cluster.folder, direct.folder) == []
            assert run(["job", "stop", "a"], cluster.env, program=RAY).returncode == 0
            until(lambda: "Showing the job" in run(["status", "--once"], cluster.env).stderr)
            assert direct.ask("hook('Again')") == 2
            for process in list_processes(direct.folder):  # as a scheduler kills a whole job
                if "bin/reward-cluster" in str(process.info):
                    process.kill()
    python("-c", LEFTOVERS, env=cluster.env)


@pytest.mark.parametrize("missing", ["python", "function"])
def test_the_command_does_not_run_if_the_service_cannot_start(cluster, tmp_path, missing):
    app = {"import_path": "cluster.serving.app:build", "args": FUNCTION}
    app["runtime_env"] = {"py_executable": "/no/python"} if missing == "python" else {}
    job = Job(tmp_path / "job", {"applications": [app]})
    (job.folder / "my_reward.py").write_text("import no_such_grader")
    with job.launched(f"{RUN} rewards.yaml -- touch started", cluster.env):
        assert job.program.wait() == 2
    cause = "(127.0.0.1) has no /no/python" if missing == "python" else "no_such_grader"
    assert cause in job.program.log
    assert not (job.folder / "started").exists()


def test_a_job_uses_the_gpus_of_all_nodes_and_survives_the_loss_of_one(cluster, tmp_path):
    responses = [f"It is {n}." for n in range(40)]
    expected = pytest.approx(list(map(share, responses)), abs=1e-4)
    with Job(tmp_path / "job", MODEL).launched(script("Ray jobs"), cluster.env) as job:
        assert job.ask(f"on_each_node(futures, {responses})") == [expected] * 2
        status = json.loads(run(["status", "--once", "--json"], cluster.env).stdout)
        assert [each["gpus"] for each in status["shared_gpus"]] == [["2"], ["5"]]
        assert len(list(cluster.folder.glob("*/session_2*/reward-cluster-locks/reward-*"))) == 2
        later = [f"{each} Really." * 20 for each in responses]
        os.kill(status["shared_gpus"][1]["pid"], signal.SIGSTOP)  # It keeps what it is sent.
        assert job.ask(f"submit({later})") is None
        cluster.lose_worker()
        with suppress(ProcessLookupError):
            os.kill(status["shared_gpus"][1]["pid"], signal.SIGKILL)
        assert job.ask("collect()") == pytest.approx(list(map(share, later)), abs=1e-4)
        assert job.ask("cluster.RewardService().sleep()") is None
        job.tell("os._exit(0)")
        assert job.program.wait() == 0
    python("-c", LEFTOVERS, env=cluster.env)
    assert not list(cluster.folder.glob("ray/session_2*/reward-cluster-locks/reward-*"))


def test_serve_says_what_it_replaces_and_leaves_a_job_alone(cluster, tmp_path):
    port = free_port()

    def serve(name, config, flags=""):
        line = f"reward-cluster serve rewards.yaml --non-blocking --host 127.0.0.1 --port {port}"
        user = Job(tmp_path / name, config)
        (user.folder / "my_reward.py").write_text("def f(response): return 0")
        with user.launched(f"{line} {flags}", cluster.env):
            user.program.wait()
        return user.program.log

    own = {"call": "my_reward.py:f"}
    app = {"import_path": "cluster.serving.app:build", "name": "reward"}
    served = app | {"args": {"rewards": {"own": own}}, "runtime_env": {"env_vars": {"BONUS": "1"}}}

    with socket.create_server(("127.0.0.1", port), reuse_port=True):
        assert f"cannot listen on 127.0.0.1:{port}" in serve("taken", FUNCTION)

    assert f"it means {cluster.other}/my_reward.py" in serve("first", {"applications": [served]})

    rewards = FUNCTION["rewards"] | {
        "quality": MODEL["rewards"]["quality"] | {"model": False, "app": "rm"}
    }
    apps = [
        app | {"args": {"rewards": rewards}},
        app | {"name": "rm", "route_prefix": "/rm", "args": {"engine": TINY}},
    ]
    variables = {"REWARD_CLUSTER_URL": f"http://127.0.0.1:{port}", "REWARD_CLUSTER_JOB": "early"}
    with (
        Job(tmp_path / "job", {"applications": apps}, 3).launched(TRAIN, cluster.env) as job,
        Job(tmp_path / "plain", {}).launched("python train.py", cluster.env | variables) as plain,
    ):
        assert job.ask("hook()") == pytest.approx(3 + share(), abs=1e-4)
        assert plain.ask("hook()") == 101

        served["args"] = {"rewards": {"own": own | {"weight": 2}}}
        log = serve("second", {"applications": [served]})
        assert "application 'reward' (changed: rewards). It is used by the job 'early'" in log
        assert plain.ask("hook()") == 202
        assert "have changed during this run: the settings" in plain.program.log

        renamed = {"applications": [served | {"name": "new", "route_prefix": "/new"}]}
        log = serve("refused", renamed)
        assert "would delete the application 'reward', which is used by the job 'early'" in log
        assert plain.ask("hook()") == 202

        log = serve("third", renamed, "--drop-in-use")
        assert (
            log.count("deleting the application")
            == log.count("deleting the application 'reward',")
            == 1
        )

        assert job.ask("hook('Bye')") == pytest.approx(3 + share("Bye"), abs=1e-4)
        assert "have changed" not in job.program.log
