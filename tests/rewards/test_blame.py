"""Who is blamed for each failure of a function or judge, before the service retries anything.

The backend fails for one `sample`, is `down`, `recovers` just before the first control, or fails at
`random`. It is `warm` if it has scored another sample. A changed row changes rewards.
"""

import asyncio
import math

import pytest
from support.faulty_backend import SAMPLE, fails
from support.simulated_judge import rejection, reply, simulate

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.data.failures import component_error
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan

DECISIONS = """
failure    backend   state  code            blamed  calls  message
crash      sample    cold   scoring_failed  yes     4      died
crash      sample    warm   scoring_failed  yes     4      died
crash      down      cold   not_ready       no      3      all_die
crash      down      warm   not_ready       no      3      all_die
crash      recovers  cold   -               no      2      -
crash      recovers  warm   -               no      2      -
crash      random    cold   scoring_failed  yes     4      died
crash      random    warm   scoring_failed  yes     4      died
value      sample    cold   scoring_failed  yes     7      value
value      sample    warm   scoring_failed  yes     7      value
value      down      cold   scoring_failed  no      3      value
value      down      warm   scoring_failed  no      3      value
value      recovers  cold   scoring_failed  no      2      value
value      recovers  warm   scoring_failed  no      2      value
value      random    cold   scoring_failed  no      4      value
value      random    warm   scoring_failed  no      4      value
recursion  sample    cold   scoring_failed  yes     2      recursion
recursion  sample    warm   scoring_failed  yes     2      recursion
recursion  down      cold   scoring_failed  no      2      recursion
recursion  down      warm   scoring_failed  no      2      recursion
recursion  recovers  cold   scoring_failed  yes     2      recursion
recursion  recovers  warm   scoring_failed  yes     2      recursion
recursion  random    cold   scoring_failed  no      2      recursion
recursion  random    warm   scoring_failed  no      2      recursion
gateway    sample    cold   not_ready       no      1      gateway_down
gateway    sample    warm   scoring_failed  no      7      gateway
gateway    down      cold   not_ready       no      1      gateway_down
gateway    down      warm   not_ready       no      2      gateway_down
gateway    recovers  cold   not_ready       no      1      gateway_down
gateway    recovers  warm   -               no      3      -
gateway    random    cold   not_ready       no      1      gateway_down
gateway    random    warm   not_ready       no      2      gateway_down
unrated    sample    cold   scoring_failed  yes     4      unrated
unrated    sample    warm   scoring_failed  yes     4      unrated
unrated    down      cold   scoring_failed  no      6      unrated
unrated    down      warm   scoring_failed  no      6      unrated
unrated    recovers  cold   scoring_failed  yes     4      unrated
unrated    recovers  warm   scoring_failed  yes     4      unrated
unrated    random    cold   -               no      3      -
unrated    random    warm   -               no      3      -
finish     sample    cold   scoring_failed  yes     7      odd
finish     sample    warm   scoring_failed  yes     7      odd
finish     down      cold   not_ready       no      6      all_odd
finish     down      warm   not_ready       no      6      all_odd
finish     recovers  cold   -               no      5      -
finish     recovers  warm   -               no      5      -
finish     random    cold   -               no      3      -
finish     random    warm   -               no      3      -
endless    sample    cold   scoring_failed  yes     45     unfinished
endless    sample    warm   scoring_failed  yes     45     unfinished
endless    down      cold   not_ready       no      2      silent
endless    down      warm   not_ready       no      2      silent
endless    recovers  cold   not_ready       no      2      silent
endless    recovers  warm   not_ready       no      2      silent
endless    random    cold   not_ready       no      2      silent
endless    random    warm   not_ready       no      2      silent
rejection  sample    cold   scoring_failed  yes     4      rejected
rejection  sample    warm   scoring_failed  yes     4      rejected
rejection  down      cold   config_error    no      5      all_rejected
rejection  down      warm   config_error    no      5      all_rejected
rejection  recovers  cold   -               no      4      -
rejection  recovers  warm   -               no      4      -
rejection  random    cold   scoring_failed  yes     4      rejected
rejection  random    warm   scoring_failed  yes     4      rejected
overflow   sample    cold   too_long        yes     1      too_long
overflow   sample    warm   too_long        yes     2      too_long
overflow   down      cold   too_long        yes     1      too_long
overflow   down      warm   config_error    no      2      all_too_long
overflow   recovers  cold   too_long        yes     1      too_long
overflow   recovers  warm   too_long        yes     2      too_long
overflow   random    cold   too_long        yes     1      too_long
overflow   random    warm   config_error    no      2      all_too_long
"""
MESSAGES = {
    "died": "the worker process of the rule or function died with status 1",
    "all_die": (
        "the worker process of the rule or function died with status 1, and the function also"
        " fails on other responses; check the services that it calls, or increase `timeout_s`"
    ),
    "value": "it raised ValueError; the log of the deployment Rewards says more",
    "recursion": "it raised RecursionError; the log of the deployment Rewards says more",
    "gateway_down": (
        "it raised GatewayError; the log of the deployment Rewards says more (HTTP status 502"
        " or 504)"
    ),
    "gateway": "it raised GatewayError; the log of the deployment Rewards says more",
    "unrated": (
        "the judge returned no verdict in 3 attempts; its last reply was 'Hm.' with "
        "finish_reason 'stop'. Check the judge's prompt, range and token limit"
    ),
    "odd": (
        "the judge returned no verdict in 3 attempts; its last reply was 'Hm.' with "
        "finish_reason 'odd'. Check the judge's prompt, range and token limit"
    ),
    "all_odd": (
        "the judge returned no verdict in 3 attempts; its last reply was 'Hm.' with "
        "finish_reason 'odd'. Check the judge's prompt, range and token limit; other prompts "
        "fail too, so check its server's log"
    ),
    "unfinished": (
        "the judge's reply was unfinished after 200 s in 3 attempts. Check the judge's token "
        "limit and judge.timeout_s"
    ),
    "silent": (
        "the judge at http://127.0.0.1:1/v1 returned no completion within 120 s; last "
        "attempt: a timeout"
    ),
    "rejected": (
        'the judge at http://127.0.0.1:1/v1 returned HTTP 400: \'{"error": {"message": '
        '"No."}}\'; the judge rates other prompts, so correct this sample or configure a '
        "substitute reward for failed samples"
    ),
    "all_rejected": (
        'the judge at http://127.0.0.1:1/v1 returned HTTP 400: \'{"error": {"message": '
        "\"No.\"}}'; check the judge's url, model, key, quota and options"
    ),
    "too_long": (
        'the judge at http://127.0.0.1:1/v1 returned HTTP 400: \'{"error": {"message": "prompt'
        " is too long\"}}'; the prompt is too long for the judge, so shorten the sample or "
        "increase the judge's context length"
    ),
    "all_too_long": (
        'the judge at http://127.0.0.1:1/v1 returned HTTP 400: \'{"error": {"message": "prompt'
        " is too long\"}}'; even the shortest prompt that fitted earlier is too long, so raise"
        " the context length of the judge's server or the size limit of its proxy, or lower "
        "max_tokens in judge.options"
    ),
}
FUNCTION_FAILURES = ("crash", "value", "recursion", "gateway")
JUDGE_FAILURES = {
    "unrated": reply("Hm."),
    "finish": reply("Hm.", "odd"),
    "endless": None,
    "rejection": rejection(400, "No."),
    "overflow": rejection(400, "prompt is too long"),
}


def create_components(reward):
    config = parse_config(ClusterConfig, {"rewards": {"own": reward}})
    return Components(RewardPlan.from_config(config))


async def score(components, text, **fields):
    [row] = await components.compute([Question(("Hi", text), fields, {"own"})], None)
    return row["own"]


async def run_function(failure, backend, state, log):
    components = create_components({"call": "support.faulty_backend:grade"})
    fields = {"failure": failure, "backend": backend, "log": str(log)}
    if state == "warm":
        await score(components, "fine", **fields)

    log.touch()
    result = await score(components, SAMPLE, **fields)
    return result, log.stat().st_size


def run_judge(failure, backend, state):
    n_outage = {"overflow": 1, "rejection": 2}.get(failure, 3)
    calls = None

    async def post(request):
        text = request["messages"][-1]["content"]
        await asyncio.sleep(1)
        if calls is None:
            return reply("Score: 7")
        calls.append(text)
        if not fails(backend, text, len(calls) - 1, n_outage):
            return reply("Score: 7")
        if failure == "endless":
            n_tokens = request.get("max_tokens", math.inf) if backend == "sample" else math.inf
            await asyncio.sleep(n_tokens / 50)
            return reply("Hm.", "length")
        return JUDGE_FAILURES[failure]

    async def main():
        nonlocal calls
        components = create_components({"judge": {"url": "http://127.0.0.1:1/v1"}})
        if state == "warm":
            await score(components, "fine")

        calls = []
        result = await score(components, SAMPLE)
        return result, len(calls)

    return simulate(main, post)


def list_cases():
    for row in map(str.split, DECISIONS.strip().splitlines()[1:]):
        marks = [pytest.mark.thorough] if row[0] in FUNCTION_FAILURES else []
        yield pytest.param(row, id="-".join(row[:3]), marks=marks)


@pytest.mark.parametrize("row", list(list_cases()))
def test_each_failure_gets_its_recorded_decision(row, tmp_path):
    failure, backend, state, code, blamed, calls, message = row

    if failure in FUNCTION_FAILURES:
        result, n_calls = asyncio.run(run_function(failure, backend, state, tmp_path / "log"))
    else:
        result, n_calls = run_judge(failure, backend, state)

    assert (result.code or "-") == code
    assert n_calls == int(calls)
    if result.code:
        assert component_error(result).sample_fault == (blamed == "yes")
        assert result.message == MESSAGES[message]
    else:
        assert result.value == 7
