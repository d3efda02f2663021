"""`reward-cluster serve` on a trainer's Ray: found, locked, and left as it is.

The environment of that Ray has none of the service's packages.
"""

import contextlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
import venv
from importlib.metadata import distribution, files, requires
from pathlib import Path

import httpx
import psutil
import pytest
import yaml
from packaging.requirements import Requirement
from support.serve_command import PATIENCE_S, own_environment, run, serving

from cluster.engine.checkpoint import locate
from cluster.serving.deployment.local_cluster import free_port
from cluster.serving.deployment.serve_config import LOCAL

pytestmark = pytest.mark.ray
TRAINER = """
import ray

ray.init(address="auto")
from cluster import connect

future = connect().score.remote([("What is 7 + 5?", "12"), ("What is 7 + 5?", "Bananas.")])
print("rewards", *(score.reward for score in ray.get(future)))
"""
RAY = ["-c", "from ray.scripts.scripts import main; main()"]


def environment_of_ray(folder):
    """The Python of a new virtual environment with plain Ray, as it is installed here."""
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    names, todo = set[str](), ["ray"]
    while todo:
        name = todo.pop()
        if name in names:
            continue
        names.add(name)
        needed = [Requirement(line) for line in requires(name) or []]
        todo += [
            each.name
            for each in needed
            if each.marker is None or each.marker.evaluate({"extra": ""})
        ]
        for part in {file.parts[0] for file in files(name) or []} - {"..", "__pycache__"}:
            link = packages / part
            if not link.exists():
                link.symlink_to(str(distribution(name).locate_file(part)))
    return folder / "bin" / "python"


@pytest.fixture
def env(tmp_path):
    """Of a user on a machine where `ray start --head` has been given."""
    folder = Path(tempfile.mkdtemp(prefix="r", dir="/tmp"))  # a socket's path must be short
    with_own = own_environment(tmp_path) | {"RAY_TMPDIR": str(folder), "RAY_worker_niceness": "0"}
    options = [
        f"--port={free_port()}",
        "--include-dashboard=false",
        "--disable-usage-stats",
        "--num-cpus=4",
    ]
    out, python = tmp_path / "ray.log", environment_of_ray(tmp_path / "trainer")
    # Ray 2.61 starts only where it finds a token; older ones differ in what they do with it.
    subprocess.run([python, *RAY, "get-auth-token", "--generate"], env=with_own, check=True)
    with out.open("w") as log:
        process = subprocess.Popen(
            [python, *RAY, "start", "--head", "--block", *options],
            env=with_own,
            stdout=log,
            stderr=log,
        )
        try:
            end = time.monotonic() + PATIENCE_S
            while "Ray runtime started" not in out.read_text():
                assert process.poll() is None, out.read_text()
                assert time.monotonic() < end, out.read_text()
                time.sleep(0.1)
            yield with_own
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):  # it may have failed to start
                children = psutil.Process(process.pid).children(recursive=True)
                for each in [*children, process]:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        each.kill()  # asked to end, Ray takes half a minute
            process.wait(PATIENCE_S)
            shutil.rmtree(folder, ignore_errors=True)


def test_a_service_on_a_started_ray_is_found_is_locked_stays_and_scores_for_a_trainer(
    env, tmp_path
):
    port = free_port()
    config = tmp_path / "config.yaml"
    values = yaml.safe_load(LOCAL.read_text())
    values["http_options"]["port"] = port
    (replica,) = values["applications"][0]["deployments"]
    replica["user_config"] = {"model": values["applications"][0]["args"]["engine"].pop("model")}
    config.write_text(yaml.safe_dump(values))
    alone = run(["serve", config, "--address=auto"], env)
    assert alone.returncode == 2
    assert f"py_executable: {sys.executable}" in alone.stderr.splitlines()[-1]

    values["applications"][0]["runtime_env"] = {"py_executable": sys.executable}
    config.write_text(yaml.safe_dump(values))
    url, key = f"http://127.0.0.1:{port}/v1/model", {"Authorization": "Bearer secret"}
    locked = env | {"REWARD_CLUSTER_KEYS": "secret"}
    with serving([config, "--address=auto"], locked, tmp_path / "serve.log") as service:
        assert "1 key, " in service.log
        assert "It keeps running after this command exits" in service.log
        assert service.end() == 0
        assert "\nTraceback" not in service.log  # its own: Serve's processes have a mark before it
    assert httpx.get(url, timeout=PATIENCE_S).status_code == 401
    assert httpx.get(url, headers=key, timeout=PATIENCE_S).status_code == 200

    done = run(["status", "--once", "--json", "--interval=0.1"], env)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["status"] == "RUNNING"

    done = run(["-c", TRAINER], env, program=[sys.executable])
    assert done.returncode == 0, done.stderr
    assert re.search(r"^rewards -?\d+\.\d+ -?\d+\.\d+$", done.stdout, re.M), done.stdout

    broken = shutil.copytree(locate("tiny"), tmp_path / "broken")
    (broken / "model.safetensors").write_bytes(b"cut short")
    replica["user_config"] = {"model": str(broken)}
    config.write_text(yaml.safe_dump(values))
    done = run(["serve", config, "--address=auto"], locked)
    assert done.returncode == 2
    assert "still has tiny at local-" in done.stderr.splitlines()[-1]
    replica["user_config"] = {"model": "tiny"}
    config.write_text(yaml.safe_dump(values))
    done = run(["serve", config, "--address=auto", "--non-blocking"], locked)
    assert done.returncode == 0, done.stderr
