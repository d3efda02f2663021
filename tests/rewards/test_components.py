"""Reward functions in worker processes: each response gets a value or an error."""

import asyncio
import gc
import time
from concurrent.futures import Future

import numpy as np
import psutil
import pytest

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.data.failures import component_error
from cluster.errors import ConfigError
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan

FUNCTION = "support.reward_functions:as_asked"
AWAITED = "support.reward_functions:awaited"
FAILED = "scoring_failed"
INCOMPLETE = "incomplete_input"
LATE = "deadline_exceeded"
WORKER_TIMEOUT_S = 5
"""A generous timeout: a running worker responds in about a millisecond, excluding startup."""
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "abc"}]


class Reward:
    """One reward component. `last` is its latest result, and `tokens` its judge token counts."""

    def __init__(self, **settings):
        plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": {"own": settings}}))
        self.tokens = []
        self.components = Components(plan, lambda *counted: self.tokens.append(counted))

    async def score_chats(self, chats_with_fields, seconds=None):
        """Return the value or the error code of each sample."""
        questions = [Question(chat, fields, {"own"}) for chat, fields in chats_with_fields]
        answers = await self.components.compute(questions, seconds and time.monotonic() + seconds)
        found = [answer["own"] for answer in answers]
        assert all((one.value is None) == bool(one.code) == bool(one.message) for one in found)
        self.last = found[-1]
        return [one.code or one.value for one in found]

    def score(self, *responses, seconds=None, **fields):
        return self.score_chats([(("Hi", response), fields) for response in responses], seconds)

    def score_actions(self, *actions, seconds=None):
        return self.score_chats([(CHAT, {"do": action}) for action in actions], seconds)


async def test_only_chats_that_end_with_a_response_are_scored():
    templated = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\nabc<|im_end|>\n"
    chats = [CHAT, templated, CHAT[:1], [], np.array([1, 2]), "of no template"]
    found = await Reward(rule={"exact": {}}).score_chats(
        [(chat, {"answer": "abc"}) for chat in chats]
    )
    assert found == [1, 1, "invalid_input", "invalid_input", INCOMPLETE, INCOMPLETE]


async def test_a_function_gets_the_response_its_chat_and_the_rows_fields():
    reward = Reward(call=FUNCTION)
    assert await reward.score_actions("length", "prompt", "true") == [3, 2, 1]
    assert await reward.score("abc", response="a name that is taken") == [INCOMPLETE]
    assert reward.last.source == f"call {FUNCTION}"


@pytest.mark.slow
async def test_a_response_that_breaks_a_function_does_not_affect_others():
    reward = Reward(call=FUNCTION, timeout_s=600, memory_mib=128)
    broken = ["hang up", "die", "exit", "grow", "text", "none", "nan", "refuse"]
    assert await reward.score_actions("length", *broken, "prompt") == [
        3,
        *[FAILED] * len(broken),
        2,
    ]
    assert await reward.score_actions("ask a server", "true") == ["not_ready", 1], (
        "not for `if_failed`"
    )


async def test_a_connection_error_is_an_outage_and_no_progress():
    reward = Reward(call=FUNCTION, timeout_s=600)
    assert await reward.score_actions("find the server busy") == ["not_ready"]
    assert reward.components.measure_progress()["own"][0] == float("inf")
    assert await reward.score_actions("break a pipe") == [FAILED]


@pytest.mark.thorough
async def test_a_retry_does_not_blame_a_sample_for_the_outage_that_it_met(monkeypatch):
    monkeypatch.setattr("cluster.rewards.workers.limits.START_TIMEOUT_S", 0)
    reward = Reward(call="support.reward_functions:hangs_on_code", timeout_s=0.2)
    assert await reward.score("code 1", "code 2") == ["not_ready"] * 2
    assert await reward.score("code 1") == ["not_ready"]


async def test_an_async_function_that_is_never_idle_keeps_nothing_of_its_calls(tmp_path):
    def count_futures():
        gc.collect()
        return sum(type(each) is Future for each in gc.get_objects())

    reward = Reward(call="support.sandbox_client:run_async", timeout_s=600)
    held = asyncio.create_task(reward.score("a", hold=str(tmp_path)))
    await reward.score("b")
    n_before = count_futures()
    for _ in range(50):
        assert await reward.score("b") == [1]
    assert count_futures() < n_before + 10
    held.cancel()


@pytest.mark.thorough
async def test_only_identified_failures_are_the_samples_fault():
    reward = Reward(call=FUNCTION, timeout_s=600, memory_mib=128)
    blamed = ["refuse", "grow", "die"]
    for action in (*blamed, "raise KeyError", "none", "nan", "exit", "ask a server"):
        await reward.score_actions("length", action)
        assert component_error(reward.last).sample_fault == (action in blamed), action
    reward = Reward(call=AWAITED, timeout_s=600)
    assert await reward.score_actions("time out upstream") == [FAILED]
    assert not component_error(reward.last).sample_fault


async def test_a_value_error_is_the_samples_fault_only_if_another_response_avoids_it():
    reward = Reward(call="support.reward_functions:difference", timeout_s=600)
    for response, answer, blamed in [("five", "4", True), ("5", "four", False)] * 2:
        assert await reward.score(response, answer=answer) == [FAILED]
        assert component_error(reward.last).sample_fault == blamed
        assert await reward.score("6", answer="4") == [2]


async def test_a_full_stack_is_the_samples_fault_only_if_another_response_avoids_it():
    reward = Reward(call="support.reward_functions:nesting", timeout_s=600)
    for response, depth, blamed in [("[", 0, True), ("a", 1, False)]:
        assert await reward.score(response, depth=depth) == [FAILED]
        assert component_error(reward.last).sample_fault == blamed


async def test_deep_nesting_anywhere_in_the_policys_text_is_the_samples_fault():
    reward = Reward(call="support.reward_functions:nested_json", timeout_s=600)
    deep = "[" * 200_000
    user, answer = CHAT
    for turns in (
        [answer | {"content": deep}],
        [answer | {"reasoning_content": deep}],
        [answer | {"content": deep}, user, answer],
    ):
        assert await reward.score_chats([([user, *turns], {})]) == [FAILED]
        assert component_error(reward.last).sample_fault


async def test_a_function_gets_a_trainers_label_only_under_the_names_that_it_takes():
    label = {"label": "4", "answer": "4"}
    for function, value in [("nesting", 0), ("difference", 2)]:
        reward = Reward(call=f"support.reward_functions:{function}", timeout_s=600)
        assert await reward.score("6", **label) == [value]
    assert await reward.score("6", **label, data_source="sums") == [2]


@pytest.mark.slow
async def test_a_timeout_is_the_samples_fault_only_while_other_samples_succeed(tmp_path):
    reward = Reward(call=FUNCTION, timeout_s=WORKER_TIMEOUT_S)
    outage = tmp_path / "outage"
    assert await reward.score_actions("length", "hang", "prompt") == [3, FAILED, 2]
    assert await reward.score("a", outage_file=str(outage)) == [1]
    outage.touch()
    assert await reward.score(*"abcdef", outage_file=str(outage)) == ["not_ready"] * 6


@pytest.mark.thorough
async def test_an_outage_that_ends_before_the_controls_is_not_the_samples_fault(tmp_path):
    reward = Reward(call="support.reward_functions:stalls_once", timeout_s=2)
    assert await reward.score("a", f"stall {tmp_path / 'marker'}", "b") == [1, 1, 1]


async def test_a_leak_is_not_the_fault_of_the_sample_that_exhausts_the_memory():
    reward = Reward(call="support.reward_functions:leaks", timeout_s=600, memory_mib=100)
    assert await reward.score(*"abcdef") == [1] * 6


@pytest.mark.thorough
@pytest.mark.parametrize("function", ["swallows_errors", "swallows_errors_async"])
async def test_a_function_cannot_turn_the_memory_limit_into_a_reward(function):
    reward = Reward(call=f"support.reward_functions:{function}", timeout_s=600, memory_mib=64)
    hog = "self" if function.endswith("async") else "child"
    assert await reward.score("a", hog, "b") == [1, FAILED, 1]
    assert await reward.score("a") == [1]


async def test_what_a_function_imports_does_not_count_as_its_memory(tmp_path, monkeypatch):
    code = "import time\nheld = bytearray(2**27)\ndef f(response, **_): return not time.sleep(0.2)"
    (tmp_path / "large_module.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    assert await Reward(call="large_module:f", memory_mib=64).score("a") == [1]


@pytest.mark.slow
@pytest.mark.parametrize("function", ["loads_late", "loads_late_async"])
async def test_a_function_may_load_in_the_first_call_of_each_process(function):
    others = set(psutil.Process().children())
    reward = Reward(call=f"support.reward_functions:{function}", timeout_s=1)
    assert await reward.score("a", "b") == [1, 1]
    (worker,) = set(psutil.Process().children()) - others
    worker.kill()
    assert await reward.score("a", "b") == [1, 1]


@pytest.mark.slow
async def test_a_restart_allows_for_loading_that_does_not_give_the_first_reward():
    others = set(psutil.Process().children())
    reward = Reward(call="support.reward_functions:loads_late", timeout_s=1)
    assert await reward.score("fail", "a") == ["not_ready", 1]
    (worker,) = set(psutil.Process().children()) - others
    worker.kill()
    assert await reward.score("early", "a") == [1, 1]


async def wait_for_path(path):
    async with asyncio.timeout(100):
        while not path.exists():
            await asyncio.sleep(0.01)


async def test_calls_of_an_async_function_overlap_and_end_independently(tmp_path):
    reward = Reward(call="support.reward_functions:waits_for_file", timeout_s=600)
    calls = []
    for i in range(64):
        calls.append(asyncio.create_task(reward.score(str(tmp_path / str(i)))))
        await wait_for_path(tmp_path / f"{i}.started")
    calls.pop(0).cancel()
    await wait_for_path(tmp_path / "0.cancelled")
    assert await reward.score(str(tmp_path / "late"), seconds=0.1) == [LATE]
    for i in range(1, 64):
        (tmp_path / str(i)).touch()
    assert await asyncio.gather(*calls) == [[1]] * 63


@pytest.mark.thorough
async def test_an_async_hang_neither_delays_other_calls_nor_becomes_a_reward(tmp_path):
    reward = Reward(call="support.reward_functions:waits_for_file", timeout_s=1)
    ready = tmp_path / "ready"
    ready.touch()
    assert await reward.score(str(ready)) == [1]
    hung = asyncio.create_task(reward.score(str(tmp_path / "never")))
    await wait_for_path(tmp_path / "never.cancelled")
    assert await reward.score(str(ready)) == [1]
    assert not hung.done()
    assert await hung == [FAILED]
    assert component_error(reward.last).sample_fault


@pytest.mark.thorough
async def test_a_rule_times_out_on_a_sample_but_not_because_it_was_suspended():
    others = set(psutil.Process().children())
    reward = Reward(rule={"regex": {"pattern": "^(a+)+$"}}, timeout_s=2)
    (worker,) = set(psutil.Process().children()) - others
    worker.suspend()
    assert await reward.score("a", "a" * 64 + "b") == [1, FAILED]
    assert component_error(reward.last).sample_fault


@pytest.mark.slow
async def test_an_outage_from_the_first_sample_is_not_the_samples_fault(monkeypatch):
    monkeypatch.setattr("cluster.rewards.workers.limits.START_TIMEOUT_S", 0.1)
    assert await Reward(call=FUNCTION, timeout_s=0.1).score_actions("hang") == ["not_ready"]
    reward = Reward(call=FUNCTION, timeout_s=600)
    assert await reward.score_actions("die", "die") == ["not_ready"] * 2
    assert await reward.score_actions("die", "length") == [FAILED, 3]


@pytest.mark.parametrize("crash", [False, True])
async def test_a_response_that_skips_the_backend_does_not_hide_an_outage(tmp_path, crash):
    reward = Reward(call="support.reward_functions:sandboxed", timeout_s=600)
    fields = {"outage_file": str(tmp_path / "outage"), "crash": crash}
    assert await reward.score("code", **fields) == [1]
    (tmp_path / "outage").touch()
    assert await reward.score("no code", "code", **fields) == [0, "not_ready" if crash else FAILED]
    assert not component_error(reward.last).sample_fault


async def test_a_backend_that_rejects_every_second_request_is_not_the_samples_fault():
    reward = Reward(call="support.reward_functions:rate_limited", timeout_s=600)
    assert await reward.score("a") == [FAILED]
    assert not component_error(reward.last).sample_fault


async def test_a_function_can_take_the_parsed_response_and_require_fields():
    reward = Reward(call="support.reward_functions:matches_answer")
    assert await reward.score("<think>5</think> 4", "<think>4", answer="4") == [1, 0]
    assert await reward.score("4", solution="4") == [INCOMPLETE]
    assert "no field 'answer'" in reward.last.message


async def test_the_text_of_an_exception_goes_only_to_the_log(capfd):
    reward = Reward(call=FUNCTION)
    assert await reward.score_actions("a secret") == [FAILED]
    assert reward.last.message == "it raised KeyError; the log of the deployment Rewards says more"
    assert "KeyError: 'a secret' (" in capfd.readouterr().err


async def test_a_response_in_an_exception_cannot_control_the_terminal(capfd):
    await Reward(call="support.reward_functions:quoting").score("a\x1b[2J\rb")
    assert r"ValueError: cannot parse a\x1b[2J\rb (" in capfd.readouterr().err


async def test_an_externally_killed_worker_loses_no_reward():
    others = set(psutil.Process().children())
    reward = Reward(call=FUNCTION)
    (worker,) = set(psutil.Process().children()) - others
    worker.kill()
    assert await reward.score("a", "ab") == [1, 2]


@pytest.mark.slow
async def test_async_functions_run_concurrently_and_fail_independently():
    assert await Reward(call=AWAITED, timeout_s=60).score_actions(*["wait for 60"] * 60) == [3] * 60
    actions = ("wait for 60", "hang", "need the process alone")
    rewards = {action: Reward(call=AWAITED, timeout_s=WORKER_TIMEOUT_S) for action in actions}
    calls = [reward.score_actions("length", action, "length") for action, reward in rewards.items()]
    assert await asyncio.gather(*calls) == [[3, FAILED, 3], [3, FAILED, 3], [3, 3, 3]]


@pytest.mark.slow
async def test_the_deadline_fails_running_and_queued_samples():
    reward = Reward(call=FUNCTION, timeout_s=600)
    assert await reward.score_actions("length", "hang", "length", seconds=WORKER_TIMEOUT_S) == [
        3,
        LATE,
        LATE,
    ]
    assert await reward.score("a") == [1]


@pytest.mark.thorough
@pytest.mark.parametrize("function", [FUNCTION, AWAITED])
async def test_a_cancelled_call_does_not_block_later_calls(function):
    reward = Reward(call=function, timeout_s=600)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reward.score_actions(*["hang"] * 1000), 0.1)
    assert await reward.score("a", seconds=100) == [1]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"call": "support.nowhere:f"}, "No module named 'support.nowhere'"),
        ({"call": "support.reward_functions:f"}, "has no attribute 'f'"),
        ({"call": "support.reward_functions:arrived"}, "must name a function, but .* is a list"),
        ({"judge": {"key_variable": "NO_SUCH_KEY"}}, "NO_SUCH_KEY, which is unset"),
    ],
)
def test_a_missing_function_or_key_is_rejected_at_startup(settings, message):
    with pytest.raises(ConfigError, match=message):
        Reward(**settings)


async def compute_merged(reward, calls, on_result=lambda emitted: None):
    """Score calls of (response, fields) in one request, and return the components as emitted."""
    samples = [sample for call in calls for sample in call]
    questions = [Question(("Hi", response), fields, {"own"}) for response, fields in samples]
    numbers = [k for k, call in enumerate(calls) for _ in call]
    emitted = {}

    def emit(_, components):
        emitted.update(components)
        on_result(emitted)

    await reward.components.compute(questions, None, numbers, emit=emit, calls=numbers)
    return emitted


async def test_a_merged_group_does_not_wait_for_a_slow_one(tmp_path):
    def release(emitted):
        if emitted.keys() == {2, 3, 4}:
            hold.unlink()

    hold = tmp_path / "hold"
    hold.touch()
    reward = Reward(call="support.sandbox_client:run_group", group=True, timeout_s=60)
    calls = [[("a", {"hold": str(hold)})] * 2, [("b", {"hold": ""})] * 2, [("alone", {})]]
    emitted = await compute_merged(reward, calls, release)
    assert [one.code for one in emitted.values()] == [INCOMPLETE, "", "", "", ""]
    assert list(emitted) == [4, 2, 3, 0, 1]


async def test_a_merged_call_does_not_share_a_slow_batch_of_a_rule():
    def stop(emitted):
        if len(emitted) == 7:
            others.set_result(emitted)

    reward = Reward(rule={"regex": {"pattern": "(a+)+$"}}, processes=2, timeout_s=600)
    others = asyncio.get_running_loop().create_future()
    calls = [[("a" * 64 + "b", {})], *[[("a", {})]] * 7]
    request = asyncio.create_task(compute_merged(reward, calls, stop))
    try:
        emitted = await asyncio.wait_for(others, 60)
    finally:
        request.cancel()
    assert {i: one.value for i, one in emitted.items()} == dict.fromkeys(range(1, 8), 1)


@pytest.mark.thorough
async def test_a_merged_call_does_not_get_the_outage_of_another():
    dying = [("a", {"do": "die"})] * 4
    reward = Reward(call=FUNCTION)
    emitted = await compute_merged(reward, [dying[:1], [("abc", {})], dying[1:]])
    assert emitted[0].code == "not_ready"
    assert emitted[1].value == 3
