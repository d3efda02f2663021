"""The example of a reward function that calls a sandbox, against an imitation of its API."""

import base64
import json
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from fastapi import FastAPI, HTTPException
from support.http_server import listening

from cluster.errors import IncompleteInput

EXAMPLE = Path(__file__).parents[2] / "ops" / "examples" / "sandbox_reward.py"
ADD = "def add(a, b): return a + b"
ADD_LINE = "print(sum(map(int, input().split())))"
SOLUTION = "class Solution:\n def add(self, a: List, b): print('debug'); return float(a + b)"
FUNCTIONAL = {"input": "7\n5", "output": "12", "testtype": "functional"}


@pytest.fixture
def sandbox(monkeypatch):
    """The example's names, connected to a sandbox that isolates nothing."""
    monkeypatch.syspath_prepend(EXAMPLE.parent)
    app = FastAPI()
    state = SimpleNamespace(**runpy.run_path(str(EXAMPLE)), sent=[], reply=None)
    state.LIMITS = sys.modules["sandbox_tests.client"].LIMITS

    @app.post("/run_code")
    def run_code(body: dict):
        if state.reply:
            if isinstance(state.reply, int):
                raise HTTPException(state.reply)
            return state.reply
        with tempfile.TemporaryDirectory() as folder:
            for name, content in body["files"].items():
                state.sent.append(base64.b64decode(content).decode())
                Path(folder, name).write_text(state.sent[-1])
            command = [sys.executable, "-c", body["code"]]
            done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        result = {"stdout": done.stdout, "stderr": done.stderr}
        return {"status": "Failed" if done.returncode else "Success", "run_result": result}

    state.score = lambda code, tests: state.run_tests(f"```python\n{code}\n```", tests)
    with listening(app) as (host, port):
        monkeypatch.setenv("SANDBOX_URL", f"http://{host}:{port}")
        yield state
    del sys.modules["sandbox_tests.client"]  # Each test has its own limits and event loop.


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("right", "tests"),
    [
        (ADD, "assert add(7, 5) == 12"),
        (ADD, json.dumps(["assert add(7, 5) == 12", "assert add(1, 1) == 2"])),
        (ADD_LINE, {"inputs": ["7 5\n", ["1 1"]], "outputs": ["12 \r\n", ["2"]], "fn_name": None}),
        (ADD_LINE, [{"input": "7 5", "output": "12", "type": "stdin_stdout"}]),
        (ADD, json.dumps({"inputs": ["7\n5"], "outputs": ["12"], "fn_name": "add"})),
        (ADD, {"inputs": [[7, 5]], "outputs": [[12]], "fn_name": "add"}),
        (SOLUTION, json.dumps([FUNCTIONAL | {"metadata": {"func_name": "add"}}])),
    ],
)
async def test_only_a_right_program_passes_each_layout(sandbox, right, tests):
    wrong = right.replace("+", "-").replace("sum", "max")
    programs = (right, wrong, "pass", "raise SystemExit")
    assert [await sandbox.score(code, tests) for code in programs] == [1, 0, 0, 0]


async def test_other_layouts_are_rejected(sandbox):
    for tests in (
        *(None, "", "[]", 12, "twelve", '{"inputs": ["7', {"inputs": [], "outputs": []}),
        *({"inputs": ["1", "2"], "outputs": ["1"]}, {"inputs": ["1"], "outputs": [None]}),
        *({"cases": ["assert add(1, 1)"]}, "['assert add(1, 1)']", [FUNCTIONAL]),
        "def check(candidate):\n    assert candidate(1, 1) == 2",
    ):
        with pytest.raises(IncompleteInput, match="`tests`"):
            await sandbox.score(ADD, tests)


async def test_the_share_counts_the_answers_code_and_the_sandbox_gets_no_outputs(sandbox):
    tests = {"inputs": ["x", "7 5", "1 1"], "outputs": ["secret", "12", "3"]}
    block = f"```python\n{ADD_LINE}\n```"
    assert await sandbox.passed_share(block, tests) == 1 / 3
    assert await sandbox.passed_share(f"<think>{block}</think> No.", tests) == 0
    assert "secret" not in "".join(sandbox.sent)


@pytest.mark.slow
async def test_a_slow_program_fails_but_a_busy_sandbox_is_an_outage(sandbox):
    tests = {"inputs": [""], "outputs": ["1"]}
    sandbox.LIMITS.update(cpu_s=1, wall_s=600)
    assert await sandbox.score("while True: pass", tests) == 0
    sandbox.LIMITS.update(cpu_s=600, wall_s=3)
    assert await sandbox.score("import time; time.sleep(600)", tests) == 0
    for starved in ("while True: pass", "import os; os.kill(os.getpid(), 9)"):
        with pytest.raises(ConnectionError, match="too little CPU time or memory"):
            await sandbox.score(starved, tests)


async def test_a_failure_of_the_sandbox_is_an_outage(sandbox):
    timeout = {"status": "Failed", "run_result": {"status": "TimeLimitExceeded"}}
    for sandbox.reply in (503, {"status": "SandboxError"}, timeout, {"status": "Success"}):
        with pytest.raises(ConnectionError):
            await sandbox.score(ADD, "assert add(7, 5) == 12")
