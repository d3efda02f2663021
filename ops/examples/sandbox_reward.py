"""Reward functions that run a response's code on the row's tests, in an external sandbox.

They use the `/run_code` route of SandboxFusion at SANDBOX_URL, with SANDBOX_CORES requests at a
time. Put this folder, with `sandbox_tests`, on the service's PYTHONPATH:

    rewards:
      tests: {call: "sandbox_reward:run_tests", timeout_s: 600}
"""

from typing import Any

from sandbox_tests.client import check


async def run_tests(response: str, tests: Any, **_: Any) -> float:
    """Return 1 if the last Python block of the answer passes all of the field `tests`."""
    return float(all(await check(response, tests, stop_early=True)))


async def passed_share(response: str, tests: Any, **_: Any) -> float:
    """Return the fraction of the field `tests` that the last Python block of the answer passes."""
    passed = await check(response, tests, stop_early=False)
    return sum(passed) / len(passed)
