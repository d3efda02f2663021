"""Reward functions that run a response's code on the row's tests, in an external sandbox.

They use the `/run_code` route of SandboxFusion at SANDBOX_URL, with SANDBOX_CORES requests at a
time. Put this folder on the service's PYTHONPATH:

    rewards:
      tests: {call: "sandbox_reward:run_tests", timeout_s: 600}
"""

import ast
import asyncio
import base64
import contextlib
import inspect
import json
import os
import re
import secrets
from typing import Any, NamedTuple

import httpx

from cluster.data.response import split_reasoning
from cluster.errors import IncompleteInput

LIMITS = {"cpu_s": 6, "wall_s": 30, "total_s": 120, "memory_mib": 4096, "output_mib": 64}
"""The limits of one test. After `total_s` of CPU time or sleep, the remaining tests fail."""
REQUEST_TIMEOUT_S = 300
CALL_FUNCTION = """
import contextlib, json, sys
names = {{"__name__": "solution"}}
for module in ("typing", "collections", "itertools", "functools", "heapq", "bisect"):
    exec(f"from {{module}} import *; import math, {{module}}", names)
arguments = json.load(sys.stdin)
with contextlib.redirect_stdout(sys.stderr):
    exec(program, names)
    result = (names.get({name!r}) or getattr(names["Solution"](), {name!r}))(*arguments)
print(json.dumps(result))
"""
_cores = asyncio.Semaphore(int(os.environ.get("SANDBOX_CORES", "8")))
_tls = httpx.create_ssl_context()


class Case(NamedTuple):
    """One test. `code` runs the text `program`, and `expected` never enters the sandbox."""

    code: str
    stdin: str
    kind: str
    expected: list[str]


async def run_tests(response: str, tests: Any, **_: Any) -> float:
    """Return 1 if the last Python block of the answer passes all of the field `tests`."""
    return float(all(await _check(response, tests, stop_early=True)))


async def passed_share(response: str, tests: Any, **_: Any) -> float:
    """Return the fraction of the field `tests` that the last Python block of the answer passes."""
    passed = await _check(response, tests, stop_early=False)
    return sum(passed) / len(passed)


async def _check(response: str, tests: Any, stop_early: bool) -> list[bool]:
    cases = _read_cases(tests)
    blocks = re.findall(
        r"(?is)```(?:python3?|py)[ \r]*\n(.*?)```", split_reasoning(response).answer
    )
    if not blocks:
        return [False]
    passed = await _run(blocks[-1], cases, stop_early)
    if all(passed) and cases[0].kind == "script" and all(await _run("", cases, True)):
        raise IncompleteInput(
            "an empty program passes the field `tests`; if it only defines a function such as "
            "`check`, append a call of that function"
        )
    return passed


def _read_cases(tests: Any) -> list[Case]:
    if isinstance(tests, str):
        with contextlib.suppress(ValueError):
            tests = json.loads(tests)
    try:
        match tests:
            case str():
                return [_read_script(tests)]
            case [str(), *_]:
                return [_read_script(each) for each in tests]
            case {"inputs": [_, *_], "outputs": [*outputs]} if not tests.get("assert_case"):
                pairs = zip(tests["inputs"], outputs, strict=True)
                return [_read_pair(*pair, tests.get("fn_name")) for pair in pairs]
            case [{"input": _, "output": _}, *_]:
                return [_read_pair(t["input"], t["output"], _find_function(t)) for t in tests]
    except (AttributeError, KeyError, SyntaxError, TypeError, ValueError):
        pass
    raise IncompleteInput(
        "the field `tests` must be a script with assertions, a list of assert statements, an "
        "object with equally many `inputs` and `outputs`, a list of objects with `input` and "
        "`output`, or the JSON text of one of these, and must have at least one test"
    )


def _find_function(test: dict[str, Any]) -> str | None:
    name: str | None = test.get("fn_name") or (test.get("metadata") or {}).get("func_name")
    if not name and not str(test.get("testtype") or test.get("type") or "stdin").startswith("std"):
        raise ValueError
    return name


def _read_script(script: str) -> Case:
    checks = (isinstance(n, ast.Assert | ast.Raise | ast.Call) for n in ast.walk(ast.parse(script)))
    if not any(checks) or "unittest.main" in script:
        raise ValueError
    proof = secrets.token_hex()  # Without it, code that exits before the tests would pass.
    code = f"exec(program); exec({script!r}); print(); print({proof!r})"
    return Case(code, "", "script", [digest(proof, "script")])


def _read_pair(given: Any, wanted: Any, name: str | None) -> Case:
    if not name:
        stdin, stdout = (v if isinstance(v, str) else "\n".join(v) for v in (given, wanted))
        return Case("exec(program)", stdin, "text", [digest(stdout, "text")])
    if isinstance(given, str):  # one JSON argument per line, and a JSON result
        given = [json.loads(line) for line in given.strip().split("\n") if line]
        results = [json.loads(wanted) if isinstance(wanted, str) else wanted]
    else:  # APPS and TACO wrap most results in a list
        results = [wanted, *(wanted if isinstance(wanted, list) and len(wanted) == 1 else ())]
    expected = [digest(json.dumps(result), "json") for result in results]
    return Case(CALL_FUNCTION.format(name=name), json.dumps([*given]), "json", expected)


async def _run(program: str, cases: list[Case], stop_early: bool) -> list[bool]:
    """Return whether each test passes. A ConnectionError is an outage, and never a reward."""
    job = {"program": program, "cases": [case[:3] for case in cases], "stop_early": stop_early}
    body = {
        "code": f"{inspect.getsource(digest)}\n{inspect.getsource(run_cases)}\nrun_cases({LIMITS})",
        "files": {"job.json": base64.b64encode(json.dumps(job).encode()).decode()},
        "language": "python",
        "run_timeout": REQUEST_TIMEOUT_S,
    }
    url = f"{os.environ['SANDBOX_URL']}/run_code"
    try:
        async with _cores, httpx.AsyncClient(verify=_tls, timeout=REQUEST_TIMEOUT_S + 30) as client:
            result = (await client.post(url, json=body)).raise_for_status().json()
        if result["status"] != "Success":
            raise ConnectionError(f"the sandbox is busy or broken: {result!r:.500}")
        found = json.loads(result["run_result"]["stdout"])
    except (httpx.HTTPError, KeyError, TypeError, ValueError) as error:
        raise ConnectionError(f"the sandbox did not respond: {error!r}") from None
    return [i < len(found) and found[i] in case.expected for i, case in enumerate(cases)]


# The source of the next two functions runs in the sandbox, so they import what they need.


def digest(output: str, kind: str) -> str:
    """Hash an output, without the differences that do not count. Edit this to compare otherwise."""
    import hashlib
    import json

    def read_float(text: str) -> float:
        return int(number) if (number := round(float(text), 6)).is_integer() else number

    if kind == "json":
        output = json.dumps(json.loads(output, parse_float=read_float), sort_keys=True)
    lines = [line.split() for line in output.strip().splitlines()]
    return hashlib.sha256(
        json.dumps(lines[-1:] if kind == "script" else lines).encode()
    ).hexdigest()


def run_cases(limits: dict[str, int]) -> None:
    """Print the digest of each test's output, or null. Exit with 1 if the sandbox is too busy."""
    import contextlib
    import json
    import os
    import resource
    import subprocess
    import sys
    from pathlib import Path

    def set_limits() -> None:
        resource.setrlimit(resource.RLIMIT_CPU, (limits["cpu_s"], limits["cpu_s"] + 1))
        resource.setrlimit(resource.RLIMIT_DATA, (limits["memory_mib"] << 20,) * 2)
        resource.setrlimit(resource.RLIMIT_FSIZE, (limits["output_mib"] << 20,) * 2)

    def is_waiting_for_machine(group: int) -> bool:
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                for stat in path.glob("task/*/stat"):
                    state, _, own_group = stat.read_text().rpartition(")")[2].split()[:3]
                    if int(own_group) == group and state in "RD":
                        return True
        return False

    job, slept_s, cpu_s = json.loads(Path("job.json").read_text()), 0, 0.0
    Path("job.json").unlink()
    found = []
    for code, stdin, kind in job["cases"]:
        Path("main.py").write_text(f"program = {job['program']!a}\n{code}", "utf-8")
        Path("input").write_text(stdin, "utf-8", "replace")
        with open("input") as given, open("output", "w+", errors="replace") as output:
            child = subprocess.Popen(
                [sys.executable, "-X", "utf8", "main.py"],
                stdin=given,
                stdout=output,
                stderr=subprocess.DEVNULL,
                preexec_fn=set_limits,
                start_new_session=True,
            )
            try:
                is_killed = child.wait(limits["wall_s"]) == -9
                is_starved = False
            except subprocess.TimeoutExpired:
                is_killed, is_starved = False, is_waiting_for_machine(child.pid)
                slept_s += limits["wall_s"]
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, 9)
            status, before_s, cpu_s = child.wait(), cpu_s, sum(os.times()[2:4])
            if is_starved or (is_killed and cpu_s - before_s < limits["cpu_s"]):
                sys.exit("the sandbox has too little CPU time or memory")
            output.seek(0)
            result = None
            with contextlib.suppress(ValueError, RecursionError):
                result = None if status else digest(output.read(), kind)
        found.append(result)
        if (result is None and job["stop_early"]) or cpu_s + slept_s > limits["total_s"]:
            break
    print(json.dumps(found))
