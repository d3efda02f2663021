"""The image's packages and the pods' security settings, without a builder or a cluster.

Two further checks ran once, outside these tests:

- buildah 1.28 built the image on a stand-in base: Debian 12 with Python 3.11, Hydra, CPU torch and
  the other required packages. A function, the `math` rule and a judge (a scripted server) score
  with `tiny`, as user 1000 without capabilities and under buildah's seccomp profile. Ray's head
  starts there with a Redis that runs as user 999. This does not show that the default base, Ray's
  image, CUDA torch or the Redis image work.
- kube-apiserver 1.34 validated the manifests with the CRDs of KubeRay 1.5.1 and 1.7.0. A namespace
  that enforces `restricted` admits every pod, and rejects it without its security settings. This
  does not show that a pod starts; ops/docs/tested.md says what has run under KubeRay.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement

from cluster.rewards.rules import PACKAGES

ROOT = Path(__file__).resolve().parents[1]
DOCKERFILE = (ROOT / "ops/Dockerfile").read_text().replace("\\\n", "")
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
RESTRICTED = {
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


@pytest.fixture
def install(tmp_path):
    """Return a function that runs the Dockerfile's steps for `EXTRAS` and prints pip's command."""
    (tmp_path / "ops").mkdir()
    for name in ("pyproject.toml", "ops/constraints.txt"):
        shutil.copy(ROOT / name, tmp_path / name)
    check, step = re.findall(r"(?m)^RUN (.*EXTRAS.*)$", DOCKERFILE)
    before, arguments = re.match(r"(.*)python -m pip ([^&]*)", step).groups()
    [default] = re.findall(r"(?m)^ARG EXTRAS=(.*)$", DOCKERFILE)

    def run(extras=default):
        env = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "EXTRAS": extras}
        command = ["sh", "-c", f"{check} && {before} echo {arguments}"]
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)

    return run


def extras_in(text):
    return {one for found in re.findall(r"\.\[([\w,]+)\]", text) for one in found.split(",")}


def test_the_image_has_the_packages_of_the_readme_and_of_every_rule(install):
    extras = extras_in(install().stdout)
    assert extras >= extras_in((ROOT / "README.md").read_text())
    packages = {Requirement(one).name for extra in extras for one in EXTRAS[extra]}
    assert packages >= {module.replace("_", "-") for module in PACKAGES.values()}


def test_a_build_argument_adds_extras_and_an_unknown_one_stops_the_build(install):
    assert extras_in(install("quantized,train").stdout) == {"rewards", "quantized", "train"}
    result = install("train,quantised")
    assert result.returncode == 1
    assert result.stdout == ""
    assert "EXTRAS has ['quantised']; choose from" in result.stderr


def test_the_image_pins_every_package_except_the_antlr_that_hydra_needs(install, tmp_path):
    assert "--constraint ops/constraints.txt" in install().stdout
    tested, used = ((one / "ops/constraints.txt").read_text().split() for one in (ROOT, tmp_path))
    assert [Requirement(pin).name for pin in {*tested} - {*used}] == ["antlr4-python3-runtime"]


def test_an_edit_of_the_code_or_the_config_installs_no_dependency_again():
    first_copy = re.search(r"(?m)^COPY .*(cluster|README|serve_config)", DOCKERFILE)

    [install] = re.findall(r"pip install.*", DOCKERFILE[first_copy.start() :])

    assert "--no-deps" in install


def find_pods(node):
    if isinstance(node, dict) and "containers" in node:
        yield node
    elif isinstance(node, dict | list):
        for child in node.values() if isinstance(node, dict) else node:
            yield from find_pods(child)


def read_manifest(name):
    return list(yaml.safe_load_all((ROOT / "ops/kuberay" / name).read_text()))


def test_every_pod_meets_pod_security_restricted():
    """Lists what is allowed, so a new kind of setting has to be compared with the standard."""
    pods = list(find_pods([read_manifest(path.name) for path in ROOT.glob("ops/kuberay/*.yaml")]))
    assert len(pods) == 8
    for pod in pods:
        assert pod.keys() <= {
            "securityContext",
            "containers",
            "volumes",
            "terminationGracePeriodSeconds",
        }
        assert pod["securityContext"].keys() <= {
            "runAsNonRoot",
            "runAsUser",
            "runAsGroup",
            "fsGroup",
        }
        assert all(pod["securityContext"].values())
        for volume in pod.get("volumes", []):
            assert volume.keys() <= {"name", "emptyDir", "persistentVolumeClaim"}
        for container in pod["containers"]:
            # KubeRay's init container and its job that cleans up Redis get a copy of this.
            assert container["securityContext"] == RESTRICTED
            assert not any("hostPort" in port for port in container.get("ports", []))
            for probe in ("livenessProbe", "readinessProbe"):
                actions = container.get(probe, {}).values()
                assert not any("host" in one for one in actions if isinstance(one, dict))


@pytest.mark.parametrize("name", ["rayservice.yaml", "raycluster.yaml"])
def test_the_autoscalers_container_meets_pod_security_restricted(name):
    [manifest] = read_manifest(name)
    cluster = manifest["spec"].get("rayClusterConfig", manifest["spec"])
    assert cluster["autoscalerOptions"]["securityContext"] == RESTRICTED


def test_both_images_run_as_a_numeric_user_and_redis_can_write_to_its_volume():
    # Under runAsNonRoot, the kubelet refuses root and any user that is given by name.
    assert re.findall(r"(?m)^USER (.*)$", DOCKERFILE)[-1] == "1000"
    [redis] = find_pods(read_manifest("redis.yaml"))
    assert redis["securityContext"] == {"runAsUser": 999, "runAsGroup": 999, "fsGroup": 999}
