"""Runs tests/trainers/reward_code with the trainers that this Python can import."""

import os
import subprocess
import sys
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TOOLS = ("pytest", "hypothesis")


def check(trainers: Iterable[str], kinds: str, policy: str, **variables: str) -> int:
    """Return 0 if the cases of these trainers that match the expression `kinds` pass, or else 1."""
    variables |= {"TRAINERS": " ".join(trainers), "TRAINERS_POLICY": policy}
    variables |= {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # Use only loopback addresses.
    if named := os.environ.get("PYTHONPATH"):  # It may name a trainer's checkout.
        variables["TRAINERS_PATH"] = os.pathsep.join(map(os.path.abspath, named.split(os.pathsep)))
    if not all(map(find_spec, TOOLS)):  # A trainer's environment is left unchanged.
        folder = ROOT / "out/test-tools"
        install = [sys.executable, "-m", "pip", "install", "--upgrade", "--target", str(folder)]
        subprocess.run([*install, *TOOLS], check=True)
        paths = [variables.get("TRAINERS_PATH"), str(folder)]
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    test = ROOT / "tests/trainers/reward_code/check_reward_code.py"
    command = [sys.executable, "-m", "pytest", "-s", "-k", kinds, str(test)]
    failed = subprocess.call(command, cwd=ROOT, env=os.environ | variables) != 0
    print("FAILED" if failed else "PASSED")
    return int(failed)
