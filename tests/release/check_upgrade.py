"""Both ways to upgrade a service: `pytest tests/release/check_upgrade.py`.

The package is replaced under a standing Ray cluster, as pip replaces it. `Rewards` imports a second
copy, which stands for another node's. This takes minutes, so pytest does not collect it by default.
"""

import json
import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import httpx
import psutil
import pytest
from support.releases import COMMITS
from support.serve_command import TEST_TIMEOUT_S, python, ray_node, run, started
from support.serving import config_file, until

from cluster import __version__
from cluster.launch.serve.local_cluster import free_port
from cluster.serving.http import proxy_errors

ROOT = Path(__file__).resolve().parents[2]
OLD = "0.12.0"
"""The last release from which there is no upgrade in place."""
PREVIOUS = [release for release in COMMITS if release != __version__][-1]
LATER = "99.0.0"
KEY = "secret"
POLICY_REASON = "the initial number of replicas"
NEW_POLICY_REASON = "chosen by the new policy"
RENAMED = re.compile(r"\b(ScoreRequest|RewardsRequest|BatchResult|Published|Sleep)\b")
RAY = [sys.executable, "-c", "from ray.scripts.scripts import main; main()"]
SERVE = [sys.executable, "-c", "from ray.serve.scripts import cli; cli()"]
TRAINER = [sys.executable, str(Path(__file__).with_name("upgrade_trainer.py"))]


def install(site, version, suffix=""):
    """Replace the package and its metadata in the folder `site`.

    A later build has another `suffix` on the classes of its messages and records.
    """
    shutil.rmtree(site, ignore_errors=True)
    info = site / f"reward_cluster-{version}.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: reward-cluster\nVersion: {version}\n")
    if version in (OLD, PREVIOUS):
        command = ["git", "archive", COMMITS[version], "cluster"]
        archive = subprocess.check_output(command, cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", site], input=archive, check=True)
        return
    package = shutil.copytree(ROOT / "cluster", site / "cluster")
    edit(package / "__init__.py", f'"{__version__}"', f'"{version}"')
    if suffix:
        edit(package / "serving/autoscaling/policy.py", POLICY_REASON, NEW_POLICY_REASON)
        for file in (package / "serving").rglob("*.py"):
            file.write_text(RENAMED.sub(rf"\g<0>{suffix}", file.read_text()))


def edit(file, old, new):
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new))


class Service:
    """A service with a key, a recording, a model, a rule and the shipped autoscaling policy."""

    def __init__(self, folder, env, node):
        port = free_port()
        self.folder = folder
        self.env = env
        self.trainer_env = env | {"PYTHONPATH": str(folder / "trainer")}
        self.node = node
        self.url = f"http://127.0.0.1:{port}"
        self.recording = folder / "recording"
        other_node = {"env_vars": {"PYTHONPATH": str(folder / "other")}}
        changes = {
            "http_options.port": port,
            "args.engine": {"device": "cpu", "numerics": "reference"},  # It compiles no kernel.
            "args.scheduler.dedupe_s": 0,
            "args.rewards": {
                "model": {"model": True},
                "digit": {"rule": {"regex": {"pattern": "[0-9]"}}},
            },
            "Replica.user_config": {"model": "tiny"},
        }
        released = folder / "released.yaml"  # A user keeps the config of that release.
        show = ["git", "show", f"{COMMITS[OLD]}:serve_config.yaml"]
        released.write_bytes(subprocess.check_output(show, cwd=ROOT))
        self.config = config_file(folder, changes, released)
        block = {"name": "Rewards", "ray_actor_options": {"num_cpus": 0, "runtime_env": other_node}}
        edit(self.config, "  deployments:\n", f"  deployments:\n  - {json.dumps(block)}\n")

    def start(self):
        return self.deploy(f"--api-key={KEY}", f"--recording.folder={self.recording}")

    def deploy(self, *flags):
        done = run(["serve", self.config, "--non-blocking", *flags], self.env)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Traceback" not in done.stdout + done.stderr
        print(done.stdout)
        return done.stdout

    def install(self, version, suffix="", sites=("head", "other")):
        for site in sites:
            install(self.folder / site, version, suffix)

    def act(self, action):
        """Run an action of the trainer, and return the result of each route that it has called."""
        done = run([action, self.url, KEY], self.trainer_env, program=TRAINER)
        assert done.returncode == 0, done.stdout + done.stderr
        return dict(list_calls(done.stdout))

    def post(self, path):
        headers = {"Authorization": f"Bearer {KEY}"}
        httpx.post(self.url + path, headers=headers, timeout=TEST_TIMEOUT_S).raise_for_status()

    def get(self, path, key=KEY):
        headers = {"Authorization": f"Bearer {key}"}
        return httpx.get(self.url + path, headers=headers, timeout=TEST_TIMEOUT_S)

    def list_pids(self, names="ServeReplica|RewardClient|ServiceClient"):
        """Return the process ids of the replicas and the client actors, or of other actors."""
        processes = psutil.Process(self.node.pid).children(recursive=True)
        titles = {
            each.pid: " ".join(each.as_dict(["cmdline"])["cmdline"] or ()) for each in processes
        }
        own = re.compile(f"ray::({names})")
        return {pid for pid, title in titles.items() if own.match(title)}

    def count_samples(self):
        """Return the number of samples in each finished step of each job."""
        return {
            (job["job"], job["attempt"], step["first"]): step["n_samples"]
            for job in self.get("/v1/status").json()["runs"]
            for step in job["steps"][:-1]
            if job["unit"] == "step"
        }

    def list_recorded_files(self):
        return set(self.recording.rglob("step-*.jsonl"))

    def read_recording(self):
        """Return the files of the finished steps. That of a run's last step is still rewritten."""
        return {
            file: file.read_bytes()
            for folder in self.recording.glob("*/")
            for file in sorted(folder.glob("step-*.jsonl"))[:-1]
        }

    def list_versions(self):
        """Return the version in `status` over Ray, over HTTP, and with only the client."""
        status = "status", "--once", "--interval=0.1"
        # The environment's own metadata would make this count as the service's distribution.
        code = "import cluster.installation as i; i.is_client_only = lambda: True"
        code += "; from cluster.cli import main; main()"
        env = self.trainer_env
        outputs = [
            run(status, env),
            run([*status, "--url", self.url, "--api-key", KEY], env),
            run(status, env, program=[sys.executable, "-c", code]),
        ]
        found = [re.match(r"reward RUNNING \(version (\S+)\)", each.stdout) for each in outputs]
        assert all(found), outputs
        return [each[1] for each in found]


@pytest.fixture
def service(lone_env, tmp_path, monkeypatch, release):
    monkeypatch.chdir(tmp_path)  # Python would find the package in the repository's root.
    for site in ("head", "other", "trainer"):
        install(tmp_path / site, release)
    port, dashboard, agent = (free_port() for _ in range(3))
    env = lone_env | {
        "PYTHONPATH": str(tmp_path / "head"),
        "FORK_SERVERS": "",  # They have imported the repository's package.
        "RAY_AUTH_MODE": "token",
        "RAY_DASHBOARD_ADDRESS": f"http://127.0.0.1:{dashboard}",
        "TMPDIR": lone_env["RAY_TMPDIR"],  # The dashboard's socket needs a short path.
        "RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH": f"{proxy_errors.__name__}:middlewares",
    }
    run(["get-auth-token", "--generate"], env, program=RAY).check_returncode()
    start = f"""start --head --block --port={port} --num-cpus=4 --object-store-memory={2**28}
        --dashboard-port={dashboard} --dashboard-agent-listen-port={agent}"""
    with ray_node(start.split(), env, tmp_path / "ray.log", RAY) as node:
        yield Service(tmp_path, env | {"RAY_ADDRESS": f"127.0.0.1:{port}"}, node)


def list_calls(output):
    return [json.loads(line) for line in re.findall(r"^CALL (.*)\n", output, re.M)]


def wait_for_calls(trainer, n):
    """Wait until each route has finished `n` more calls."""

    def count():
        assert trainer.poll() is None, trainer.log
        return Counter(route for route, _ in list_calls(trainer.log))

    target = count() + Counter(http=n, ray=n, handle=n)
    until(lambda: count() >= target)


@contextmanager
def training(service):
    """Start the service and a trainer, all of whose calls must get the same rewards."""
    service.start()
    service.act("publish")
    words = ["train", service.url, KEY]
    log = service.folder / "trainer.log"
    with started(words, service.trainer_env, log, says="CALL", program=TRAINER) as trainer:
        wait_for_calls(trainer, 16)
        until(service.read_recording)
        yield trainer
        (service.folder / "stop").touch()
        assert trainer.wait(TEST_TIMEOUT_S) == 0

    calls = list_calls(trainer.log)
    rewards = calls[0][1]
    assert {type(reward) for reward in rewards} == {float}
    assert [call for call in calls if call[1] != rewards] == []


@pytest.mark.parametrize("release", [OLD])
def test_a_service_of_0_12_is_stopped_upgraded_and_started(service):
    service.start()
    checkpoint = service.get("/v1/model").json()["revision"]
    before = service.act("leave_traces")
    assert service.get("/v1/model").json()["revision"] == "published"
    until(lambda: len(service.count_samples()) >= 3)
    history = service.count_samples()
    replicas = service.list_pids("ServeReplica")
    old_pids = service.list_pids()  # That release may leave the owner of its published weights.

    service.install(__version__, sites=("head", "other", "trainer"))
    refused = run(["serve", service.config, "--non-blocking"], service.env)
    assert refused.returncode == 2
    [stop] = re.findall(r"runs an earlier release.* stop Serve with `python (.*?)`", refused.stderr)
    status = run(["status", "--once"], service.env)
    assert "stop the service, upgrade it" in status.stderr
    assert "Traceback" not in refused.stdout + refused.stderr + status.stderr
    for route, error in service.act("score_once").items():
        both_releases = f"runs reward-cluster {OLD} .* has reward-cluster {__version__}"
        assert re.match(f"ConfigError.*{both_releases}.* stop the service", str(error)), route

    edit(service.config, "  deployments:\n", "  runtime_env: {env_vars: {A: b}}\n  deployments:\n")
    run(["deploy", service.config], service.env, program=SERVE).check_returncode()
    until(lambda: "runs an earlier release" in " ".join(read_serve_status(service).split()))
    assert "earlier release" in run(["serve", service.config, "--non-blocking"], service.env).stderr
    assert service.list_pids("ServeReplica") == replicas
    assert service.get("/is_sleeping").json()["is_sleeping"]

    python(*shlex.split(stop), env=service.env)
    until(lambda: not service.list_pids("ServeReplica|ServeController"))
    assert "this command is" not in service.start()
    assert not service.get("/is_sleeping").json()["is_sleeping"]
    assert service.get("/v1/model").json()["revision"] == checkpoint
    assert service.act("score_once") == before
    assert {type(reward) for rewards in before.values() for reward in rewards} == {float}
    assert history.items() <= service.count_samples().items()
    until(lambda: service.list_pids(".").isdisjoint(old_pids))

    service.act("publish")  # The name of the version is free again.
    assert service.get("/v1/model").json()["revision"] == "published"


def read_serve_status(service):
    return run(["status"], service.env, program=SERVE).stdout


@pytest.mark.parametrize("release", [PREVIOUS])
def test_the_previous_release_is_upgraded_under_its_own_trainer(service):
    with training(service) as trainer:
        old_pids = service.list_pids()
        history = service.count_samples()

        service.install(__version__)
        assert f"to replace {PREVIOUS} with the installed {__version__}" in service.deploy()
        wait_for_calls(trainer, 16)
        until(lambda: service.list_pids().isdisjoint(old_pids))
        assert service.list_versions() == [__version__] * 3
        assert service.get("/v1/model").json()["revision"] == "published"

    assert history.items() < service.count_samples().items()


@pytest.mark.parametrize("release", [__version__])
def test_deploying_again_runs_a_later_build_and_loses_nothing(service):
    with training(service) as trainer:
        old_pids = service.list_pids()

        service.install(LATER, suffix="2", sites=["head"])
        output = service.deploy()
        assert "is not upgraded, because its nodes have different releases" in output
        assert f"is reward-cluster {LATER}, but application 'reward' runs {__version__}" in output
        assert service.list_pids() >= old_pids

        service.install(LATER, suffix="2", sites=["other"])
        history = service.count_samples()
        recorded = service.read_recording()
        files = service.list_recorded_files()
        output = service.deploy()
        assert f"to replace {__version__} with the installed {LATER}" in output
        assert "this command is" not in output
        assert re.search(f"helper modules of {__version__} .*HTTP proxy.* `serve shutdown`", output)
        wait_for_calls(trainer, 16)
        until(lambda: service.list_pids().isdisjoint(old_pids))
        files |= service.list_recorded_files()
        until(lambda: service.list_recorded_files() > files)
        assert service.list_versions() == [LATER] * 3
        assert service.get("/openapi.json").json()["info"]["version"] == LATER
        assert service.get("/v1/status").json()["autoscaling"]["reason"] == NEW_POLICY_REASON
        assert service.get("/v1/status", "wrong").status_code == 401

        new_pids = service.list_pids()
        service.install(LATER, suffix="2")  # A launch script may install it each time.
        assert "Restarting" not in service.deploy()
        wait_for_calls(trainer, 4)
        assert service.list_pids() == new_pids

        service.post("/sleep")  # The trainer's calls now wait in the processes that are replaced.
        service.install(f"{LATER}.post1", suffix="3")
        assert "Restarting" in service.deploy()
        assert service.get("/is_sleeping").json()["is_sleeping"]
        service.post("/wake_up")
        wait_for_calls(trainer, 4)
        until(lambda: service.list_pids().isdisjoint(new_pids))
        assert service.get("/v1/model").json()["revision"] == "published"

    samples = service.count_samples()
    calls = list_calls(trainer.log)
    print("calls:", Counter(route for route, _ in calls), "steps:", Counter(samples.values()))
    assert len({key[:2] for key in history}) == 2
    assert history.items() < samples.items()
    assert recorded.items() < service.read_recording().items()
    service.act("publish")  # The actor that holds the weights still runs the first build.
