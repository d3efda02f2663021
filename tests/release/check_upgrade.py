"""Upgrades a service of the last release under load: `pytest tests/release/check_upgrade.py`.

The package is replaced under a standing Ray cluster, as pip replaces it. `Rewards` imports a second
copy, which stands for another node's. This takes minutes, so pytest does not collect it by default.
"""

import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import httpx
import psutil
import pytest
from support.releases import LAST_RELEASE
from support.serve_command import TEST_TIMEOUT_S, ray_node, run, started
from support.serving import config_file, until

from cluster import __version__
from cluster.serving.deployment.local_cluster import free_port
from cluster.serving.http import proxy_errors

ROOT = Path(__file__).resolve().parents[2]
OLD, OLD_COMMIT = LAST_RELEASE
NEW = __version__ if __version__ != OLD else f"{OLD}.post1"
KEY = "secret"
POLICY_REASON = "the initial number of replicas"
NEW_POLICY_REASON = "chosen by the new policy"
RAY = [sys.executable, "-c", "from ray.scripts.scripts import main; main()"]
TRAINER = [sys.executable, str(Path(__file__).with_name("upgrade_trainer.py"))]


def install(site, version):
    """Replace the package and its metadata in the folder `site`."""
    shutil.rmtree(site, ignore_errors=True)
    info = site / f"reward_cluster-{version}.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: reward-cluster\nVersion: {version}\n")
    if version == OLD:
        archive = subprocess.check_output(["git", "archive", OLD_COMMIT, "cluster"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", site], input=archive, check=True)
        return
    package = shutil.copytree(ROOT / "cluster", site / "cluster")
    edit(package / "__init__.py", f'"{__version__}"', f'"{version}"')
    edit(package / "serving/autoscaling/policy.py", POLICY_REASON, NEW_POLICY_REASON)


def edit(file, old, new):
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new))


class Service:
    """A service with a key, a recording, a model, a rule and the shipped autoscaling policy."""

    def __init__(self, folder, env, node):
        port = free_port()
        self.env = env
        self.node = node
        self.url = f"http://127.0.0.1:{port}"
        self.recording = folder / "recording"
        other_node = {"env_vars": {"PYTHONPATH": str(folder / "other")}}
        changes = {
            "http_options.port": port,
            "args.engine": {"device": "cpu"},
            "args.scheduler.dedupe_s": 0,
            "args.rewards": {
                "model": {"model": True},
                "digit": {"rule": {"regex": {"pattern": "[0-9]"}}},
            },
            "Replica.user_config": {"model": "tiny"},
        }
        released = folder / "released.yaml"  # A user keeps the config of the last release.
        show = ["git", "show", f"{OLD_COMMIT}:serve_config.yaml"]
        released.write_bytes(subprocess.check_output(show, cwd=ROOT))
        self.config = config_file(folder, changes, released)
        block = {"name": "Rewards", "ray_actor_options": {"num_cpus": 0, "runtime_env": other_node}}
        edit(self.config, "  deployments:\n", f"  deployments:\n  - {json.dumps(block)}\n")

    def deploy(self, *flags):
        done = run(["serve", self.config, "--non-blocking", *flags], self.env)
        assert done.returncode == 0, done.stdout + done.stderr
        print(done.stdout)
        return done.stdout

    def get(self, path, key=KEY):
        headers = {"Authorization": f"Bearer {key}"}
        return httpx.get(self.url + path, headers=headers, timeout=TEST_TIMEOUT_S)

    def list_pids(self):
        """Return the process ids of the replicas and the client actors."""
        processes = psutil.Process(self.node.pid).children(recursive=True)
        titles = {
            each.pid: " ".join(each.as_dict(["cmdline"])["cmdline"] or ()) for each in processes
        }
        own = re.compile("ray::(ServeReplica|RewardClient|ServiceClient)")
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

    def list_versions(self, client_site):
        """Return the version in `status` over Ray, over HTTP, and with only the client."""
        status = "status", "--once", "--interval=0.1"
        # The environment's own metadata would make this count as the service's distribution.
        code = "import cluster.installation as i; i.is_client_only = lambda: True"
        code += "; from cluster.cli import main; main()"
        env = self.env | {"PYTHONPATH": str(client_site)}
        outputs = [
            run(status, env),
            run([*status, "--url", self.url, "--api-key", KEY], env),
            run(status, env, program=[sys.executable, "-c", code]),
        ]
        found = [re.match(r"reward RUNNING \(version (\S+)\)", each.stdout) for each in outputs]
        assert all(found), outputs
        return [each[1] for each in found]


@pytest.fixture
def service(lone_env, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # Python would find the package in the repository's root.
    for site in ("head", "other", "trainer"):
        install(tmp_path / site, OLD)
    install(tmp_path / "client", NEW)
    env = lone_env | {
        "PYTHONPATH": str(tmp_path / "head"),
        "FORK_SERVERS": "",  # They have imported the repository's package.
        "RAY_AUTH_MODE": "token",
        "RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH": f"{proxy_errors.__name__}:middlewares",
    }
    run(["get-auth-token", "--generate"], env, program=RAY).check_returncode()
    port = free_port()
    start = f"start --head --block --port={port} --include-dashboard=false --num-cpus=4"
    with ray_node(start.split(), env, tmp_path / "ray.log", RAY) as node:
        yield Service(tmp_path, env | {"RAY_ADDRESS": f"127.0.0.1:{port}"}, node)


def list_calls(trainer):
    return [json.loads(line) for line in re.findall(r"^CALL (.*)\n", trainer.log, re.M)]


def wait_for_calls(trainer, n):
    """Wait until each route has finished `n` more calls."""

    def count():
        assert trainer.poll() is None, trainer.log
        return Counter(route for route, _ in list_calls(trainer))

    target = count() + Counter(http=n, ray=n, handle=n)
    until(lambda: count() >= target)


def test_deploying_again_runs_the_new_release_and_loses_nothing(service, tmp_path):
    service.deploy(f"--api-key={KEY}", f"--recording.folder={service.recording}")
    env = service.env | {"PYTHONPATH": str(tmp_path / "trainer")}
    log = tmp_path / "trainer.log"
    with started([service.url, KEY], env, log, says="CALL", program=TRAINER) as trainer:
        wait_for_calls(trainer, 16)
        until(service.read_recording)
        assert service.list_versions(tmp_path / "client") == [OLD] * 3
        old_pids = service.list_pids()
        assert len(old_pids) == 6

        install(tmp_path / "head", NEW)
        output = service.deploy()
        assert "is not upgraded, because its nodes have different releases" in output
        assert (
            f"this command is reward-cluster {NEW}, but application 'reward' runs {OLD}" in output
        )
        assert service.list_pids() == old_pids

        install(tmp_path / "other", NEW)
        history = service.count_samples()
        recorded = service.read_recording()
        files = service.list_recorded_files()
        output = service.deploy()
        assert f"to replace {OLD} with the installed {NEW}" in output
        assert "this command is" not in output
        assert re.search(f"helper modules of {OLD} .*HTTP proxy.* `serve shutdown`", output)
        wait_for_calls(trainer, 16)
        until(lambda: service.list_pids().isdisjoint(old_pids))
        files |= service.list_recorded_files()
        until(lambda: service.list_recorded_files() > files)
        assert service.list_versions(tmp_path / "client") == [NEW] * 3
        assert service.get("/openapi.json").json()["info"]["version"] == NEW
        assert service.get("/v1/status").json()["autoscaling"]["reason"] == NEW_POLICY_REASON
        assert service.get("/v1/status", "wrong").status_code == 401

        new_pids = service.list_pids()
        install(tmp_path / "head", NEW)  # A launch script may install the same release each time.
        assert "Restarting" not in service.deploy()
        wait_for_calls(trainer, 4)
        assert service.list_pids() == new_pids
        (tmp_path / "stop").touch()
        assert trainer.wait(TEST_TIMEOUT_S) == 0

    calls = list_calls(trainer)
    rewards = calls[0][1]
    assert {type(reward) for reward in rewards} == {float}
    assert [call for call in calls if call[1] != rewards] == []
    samples = service.count_samples()
    print("calls:", Counter(route for route, _ in calls), "steps:", Counter(samples.values()))
    assert len({key[:2] for key in history}) == 2
    assert history.items() < samples.items()
    assert recorded.items() < service.read_recording().items()
