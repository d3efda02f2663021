"""Test the service with the versions of Ray and other packages that trainers pin.

Usage: python ops/environments.py [--check] [ENVIRONMENT ...]

Creates one environment per trainer (its pins, without GPU packages) and one with the newest
versions. Runs TESTS in each and, if they pass, updates its row in PAGE. With --check, it leaves
PAGE alone, and also runs ENGINE_TESTS on the newest versions. The exit status is 1 if a test fails.
PYTHON and TORCH_SPEC work as in ops/setup.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "ops" / "docs" / "tested.md"
WORK = ROOT / "out" / "environments"
PINS = {
    "OpenRLHF 0.11": ("ray[serve]==2.55.0", "transformers==5.15.0", "protobuf<7"),
    "verl 0.9": ("ray[serve]==2.55.1", "transformers>=5.5.3,!=5.6.0,<5.11", "protobuf<7"),
    "verl 0.10": ("ray[serve]", "transformers==5.18.0"),
    "NeMo-RL": ("ray[serve]==2.56.1", "transformers>=5.5,<5.9"),
    "SkyRL": ("ray[serve]==2.57.0", "transformers>=5.6.1,<=5.8"),
    "newest": ("ray[serve]", "transformers"),
}
KILLED = "tests/serving/test_failures.py::test_killing_processes_mid_batch_loses_no_reward"
TESTS = {
    "demo": "tests/cli/test_demo.py",
    "trainer's job": "tests/cli/test_serve.py::"
    "test_on_a_trainers_ray_the_service_outlives_the_command",
    "HTTP": "tests/cli/test_serve.py::test_the_http_client_gets_rewards_and_an_error_in_its_place",
    "replica killed": f"{KILLED}[Replica]",
    "batcher killed": f"{KILLED}[Batcher]",
    "new weights": "tests/serving/test_served_model.py::"
    "test_a_rolling_update_drops_no_request_and_no_call_mixes_models",
    "names": "tests/test_ray_names.py",
}
"""The tests that must pass in an environment for the page to list its versions."""
ENGINE_TESTS = (
    "tests/oldest/check_architectures.py",
    "tests/engine/test_transformers_attention.py",
)
"""What another Transformers can break."""
VARIABLES = {"FORK_SERVERS": "", "PYTHONDONTWRITEBYTECODE": ""}
"""Each process imports the environment's Ray itself, and only the first compiles it."""
VERSIONS = """
import platform, ray, torch, transformers
print(platform.python_version(), ray.__version__, transformers.__version__, torch.__version__)
"""


def build(name: str) -> str:
    """Create an environment with the pins of `name` and return its interpreter."""
    folder = WORK / name.replace(" ", "-")
    maker = os.environ.get("PYTHON", sys.executable)
    subprocess.run([maker, "-m", "venv", "--clear", folder], check=True)
    python = str(folder / "bin" / "python")
    subprocess.run([python, "-m", "pip", "install", "--quiet", "--upgrade", "pip"], check=True)
    packages = [os.environ.get("TORCH_SPEC", "torch==2.13.0"), *PINS[name], "pytest", "hypothesis"]
    command = [python, "-m", "pip", "install", "--quiet", "--no-compile", *packages]
    subprocess.run([*command, "--editable", ".[data]"], cwd=ROOT, check=True)
    return python


def check(name: str) -> bool:
    """Return whether the tests pass in a new environment."""
    python = build(name)
    env = os.environ | VARIABLES
    versions = subprocess.check_output([python, "-c", VERSIONS], env=env, text=True).strip()
    print(f"{name}: Python, Ray, Transformers and torch are {versions}", flush=True)
    command = [python, "-m", "pytest", "--tb=short", *TESTS.values()]
    command += ENGINE_TESTS if name == "newest" else ()
    return subprocess.call(command, cwd=ROOT, env=env) == 0


def record(name: str) -> bool:
    """Return whether TESTS pass in a new environment, and if so, write its versions to PAGE."""
    python = build(name)
    env = os.environ | VARIABLES
    versions = subprocess.check_output([python, "-c", VERSIONS], env=env, text=True).split()
    command = [python, "-m", "pytest", "-rA", "--tb=short", *TESTS.values()]
    process = subprocess.run(
        command, cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True, check=False
    )
    (WORK / f"{name.replace(' ', '-')}.log").write_text(process.stdout)
    if process.returncode > 1:  # neither passed nor failed
        sys.exit(f"{name}: pytest ran no tests\n{process.stdout}")
    results = re.findall(r"^(PASSED|FAILED|ERROR) (\S+)", process.stdout, re.M)

    def has_passed(test: str) -> bool:
        return {outcome for outcome, test_id in results if test_id.startswith(test)} == {"PASSED"}

    if failed := [subject for subject, test in TESTS.items() if not has_passed(test)]:
        print(f"{name}: these tests did not pass: {', '.join(failed)}", flush=True)
        return False
    line = f"| {' | '.join([name, *versions])} |"
    print(line, flush=True)
    PAGE.write_text(re.sub(rf"^\| {re.escape(name)} \| 3\..*$", line, PAGE.read_text(), flags=re.M))
    return True


def main() -> None:
    """Test the environments named on the command line, or all of them."""
    names = [word for word in sys.argv[1:] if word != "--check"] or list(PINS)
    if unknown := set(names) - set(PINS):
        sys.exit(f"unknown environment {min(unknown)!r}; choose from {', '.join(PINS)}")
    passes = check if "--check" in sys.argv else record
    failed = [name for name in names if not passes(name)]
    sys.exit(f"tests failed in: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
