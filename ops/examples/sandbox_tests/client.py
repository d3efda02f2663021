"""Sends a response's code and its tests to SandboxFusion."""

import asyncio
import base64
import inspect
import json
import os
import re
from typing import Any

import httpx

from cluster.data.response import split_reasoning
from cluster.errors import IncompleteInput
from sandbox_tests.layouts import Case, read_cases
from sandbox_tests.runner import digest, run_cases

LIMITS = {"cpu_s": 6, "wall_s": 30, "total_s": 120, "memory_mib": 4096, "output_mib": 64}
"""The limits of one test. After `total_s` of CPU time or sleep, the remaining tests fail."""
REQUEST_TIMEOUT_S = 300
_cores = asyncio.Semaphore(int(os.environ.get("SANDBOX_CORES", "8")))
_tls = httpx.create_ssl_context()


async def check(response: str, tests: Any, stop_early: bool) -> list[bool]:
    """Return whether the last Python block of the answer passes each test."""
    cases = read_cases(tests)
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
