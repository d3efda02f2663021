"""Functions with `batch`: how batches form, and that only a failure's cause gets an error."""

import asyncio
import gc
import math
import time

import psutil
import pytest
from support import batch_functions
from support.batch_functions import list_pids
from support.held_functions import let_calls_queue, list_calls, until

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.data.failures import component_error
from cluster.data.trainer_values import STEP, add_trainer_values
from cluster.errors import ConfigError
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan
from cluster.rewards.workers import batch_queue
from cluster.rewards.workers.batch_size import GROWTH_BATCHES
from cluster.rewards.workers.batch_worker import POLL_S
from cluster.serving.config_checks import check_cluster_config

THOROUGH = pytest.mark.thorough
SLOW = pytest.mark.slow


@pytest.fixture
def sending_ahead(monkeypatch):
    """Send the next batch at once, so that it is in the process when the running one fails."""
    monkeypatch.setattr(batch_queue, "QUIET_S", 0)


def load(function, **settings):
    reward = {"call": f"{batch_functions.__name__}:{function}", "timeout_s": 600, **settings}
    config = parse_config(ClusterConfig, {"rewards": {"own": reward}})
    return Components(RewardPlan.from_config(config))


def load_lengths(folder, batch=4, fits=1000, **settings):
    return load("Lengths", kwargs={"folder": str(folder), "fits": fits}, batch=batch, **settings)


def start(components, *responses, fields=None, priority=0, deadline=None):
    """Start a call, whose result is the component of each response."""

    async def compute():
        rows = await components.compute(questions, deadline, priority=priority)
        return [row["own"] for row in rows]

    questions = [Question(("Hi", response), fields or {}, {"own"}) for response in responses]
    return asyncio.create_task(compute())


async def values_of(*calls):
    return [each.code or each.value for found in await asyncio.gather(*calls) for each in found]


async def occupy(components, folder, *responses, **options):
    """Return a call that the function holds until `release`."""
    (folder / "hold").touch()
    call = start(components, *responses, **options)
    await until(lambda: list_calls(folder))
    return call


async def release(folder):
    await let_calls_queue()
    (folder / "hold").unlink()


async def test_a_lone_sample_starts_at_once_and_waiting_calls_share_batches_by_length(tmp_path):
    components = load_lengths(tmp_path)
    lone = await occupy(components, tmp_path, "lone")

    lengths = [1, 8, 2, 7, 3, 6, 4, 5]
    singles = [start(components, "x" * n) for n in lengths]
    urgent = start(components, "urgent", priority=1)
    await release(tmp_path)

    assert await values_of(lone, urgent, *singles) == [4, 6, *lengths]
    batches = [sorted(map(len, batch)) for batch in list_calls(tmp_path)]
    assert batches == [[4], [6], [1, 2, 3, 4], [5, 6, 7, 8]]
    assert len(list_pids(tmp_path)) == 1


@THOROUGH
async def test_a_batch_has_texts_of_similar_tokens_rather_than_characters(tmp_path):
    few_tokens = ["That seems right", "Perhaps"]
    many_tokens = ["1+2*(3-4)=-1; 5/6<7", "你好，世界。再见！"]

    await start(load_lengths(tmp_path, batch=2), *few_tokens, *many_tokens)

    assert list_calls(tmp_path) == [few_tokens, many_tokens]


@THOROUGH
async def test_a_batch_has_one_step_and_one_set_of_fields(tmp_path):
    def at_step(step, **fields):
        return add_trainer_values(fields, {STEP: step})

    components = load("arguments", kwargs={"folder": str(tmp_path)}, batch=8)
    first = await occupy(components, tmp_path, "first", fields=at_step(0))

    rows = {"a": at_step(1, answer=1), "b": at_step(2, answer=2), "c": at_step(1)}
    rows["d"] = at_step(1, answer=4)
    calls = [start(components, response, fields=row) for response, row in rows.items()]
    await release(tmp_path)
    found = await asyncio.gather(first, *calls)

    assert [each.parts["step"] for [each] in found] == [0, 1, 2, 1, 1]
    chat = [{"role": "user", "content": "Hi"}]
    assert list_calls(tmp_path)[1:] == [
        {"response": ["a", "d"], "messages": [chat, chat], "step": 1, "answer": [1, 4]},
        {"response": ["b"], "messages": [chat], "step": 2, "answer": [2]},
        {"response": ["c"], "messages": [chat], "step": 1, "answer": None},
    ]


@THOROUGH
@pytest.mark.parametrize("function", ["awaited", "for_trl", "for_verl"])
async def test_other_kinds_of_function_get_lists_too(function):
    components = load(function, batch=2)
    assert await values_of(start(components, "a", "bb", "ccc", fields={"answer": 10})) == [
        11,
        12,
        13,
    ]


@THOROUGH
async def test_a_function_that_does_not_return_a_list_gives_no_reward():
    [found] = await start(load("unbatched", batch=2), "abc")
    assert "make it return a list with one reward per response" in found.message


@pytest.mark.parametrize(
    ("bad", "message", "is_its_fault"),
    [
        ("raise", "it raised KeyError", False),
        pytest.param("value", "it raised ValueError", True, marks=THOROUGH),
        pytest.param("nan", "returned nan", False, marks=THOROUGH),
        pytest.param("poison", "returned nan", False, marks=THOROUGH),
        pytest.param("drop", "0 rewards for 1 responses", False, marks=THOROUGH),
        pytest.param("huge", "ran out of GPU memory", True, marks=THOROUGH),
        pytest.param("exit", "died with status 3", True, marks=SLOW),
        pytest.param("hang", "no result within 1 s", True, marks=SLOW),
    ],
)
@pytest.mark.usefixtures("sending_ahead")
async def test_only_the_sample_that_breaks_a_batch_fails(tmp_path, bad, message, is_its_fault):
    components = load_lengths(tmp_path, timeout_s=1 if bad == "hang" else 600)
    assert await values_of(start(components, "warm")) == [4]
    good = ["x" * n for n in range(1, 12)]

    failed, *others = await start(components, bad, *good)

    assert [each.value for each in others] == list(map(len, good))
    assert message in failed.message
    assert component_error(failed).sample_fault == is_its_fault


@THOROUGH
async def test_a_lack_of_gpu_memory_halves_later_batches_too_for_a_while(tmp_path):
    components = load_lengths(tmp_path, batch=8, fits=4)
    assert await values_of(start(components, *"abcdefgh")) == [1] * 8
    assert await values_of(start(components, *"abcdefgh")) == [1] * 8
    assert list(map(len, list_calls(tmp_path))) == [8, 4, 4, 4, 4]

    await start(components, *"abcd" * (GROWTH_BATCHES + 4))
    assert 8 in map(len, list_calls(tmp_path)[5:])


@THOROUGH
async def test_a_batch_that_ran_out_of_gpu_memory_leaves_none_taken():
    components = load("Allocates", kwargs={"fits": 2}, batch=4)
    assert await values_of(start(components, *"abcd")) == [1] * 4


@THOROUGH
async def test_a_gpu_that_is_full_for_every_sample_is_an_outage(tmp_path):
    components = load_lengths(tmp_path)
    assert await values_of(start(components, "warm")) == [4]

    (tmp_path / "full").touch()
    assert await values_of(start(components, *"abcd")) == ["not_ready"] * 4

    psutil.Process(*list_pids(tmp_path)).kill()
    assert await values_of(start(components, *"abcd")) == ["not_ready"] * 4

    (tmp_path / "full").unlink()
    assert await values_of(start(components, *"abcd")) == [1] * 4


@THOROUGH
@pytest.mark.usefixtures("sending_ahead")
async def test_a_killed_process_loses_neither_its_batch_nor_the_one_sent_ahead(tmp_path):
    components = load_lengths(tmp_path, batch=2)
    bulk = await occupy(components, tmp_path, "dddd", "ccc", "bb", "a")
    [first_pid] = list_pids(tmp_path)

    psutil.Process(first_pid).kill()
    await release(tmp_path)

    assert await values_of(bulk) == [4, 3, 2, 1]


@THOROUGH
async def test_a_process_has_its_next_batch_before_it_is_done(tmp_path):
    components = load_lengths(tmp_path, batch=2)
    running = await occupy(components, tmp_path, "a", "b")
    process = psutil.Process(*list_pids(tmp_path))
    n_bytes_read = process.io_counters().read_chars

    n_characters = 2**20  # more than a socket holds
    following = start(components, "c" * n_characters, "d" * n_characters)
    await until(lambda: process.io_counters().read_chars > n_bytes_read + 2 * n_characters)
    await release(tmp_path)

    assert await values_of(running, following) == [1, 1, n_characters, n_characters]


@THOROUGH
async def test_no_batch_is_sent_ahead_while_better_matches_may_arrive(tmp_path, monkeypatch):
    monkeypatch.setattr(batch_queue, "QUIET_S", math.inf)
    components = load_lengths(tmp_path, batch=2)
    running = await occupy(components, tmp_path, "a", "b")

    early = start(components, "one long text", "c")
    await asyncio.sleep(10 * POLL_S)
    late = start(components, "the long text", "d")
    await release(tmp_path)
    await asyncio.gather(running, early, late)

    assert list_calls(tmp_path)[1:] == [["one long text", "the long text"], ["c", "d"]]


@THOROUGH
async def test_a_callers_deadline_costs_the_others_nothing(tmp_path):
    components = load_lengths(tmp_path)
    patient = await occupy(components, tmp_path, "a", "b")

    hasty = start(components, "c", deadline=time.monotonic())
    assert await values_of(hasty) == ["deadline_exceeded"]
    await release(tmp_path)

    assert await values_of(patient, start(components, "d")) == [1, 1, 1]
    assert list_calls(tmp_path) == [["a", "b"], ["d"]]


@THOROUGH
async def test_each_process_builds_the_class_once_and_ends_with_its_pool(tmp_path):
    components = load_lengths(tmp_path, processes=2)
    (tmp_path / "hold").touch()
    call = start(components, *"abcdefgh")
    await until(lambda: len(list_calls(tmp_path)) == 2)
    await release(tmp_path)
    assert await values_of(call) == [1] * 8
    pids = list_pids(tmp_path)
    assert len(pids) == 2

    del components, call
    await until(lambda: gc.collect() >= 0 and not any(map(psutil.pid_exists, pids)))


@pytest.mark.parametrize(
    ("reward", "message"),
    [
        ({"call": "a:b", "batch": 4, "group": True}, "rewards.own: `batch` mixes"),
        ({"rule": {"exact": {}}, "batch": 4}, "rewards.own: `batch` applies only to a function"),
        ({"call": "a:b", "batch": 0}, "rewards.own.batch"),
    ],
)
def test_a_wrong_setting_is_refused(reward, message):
    with pytest.raises(ConfigError, match=message):
        check_cluster_config(parse_config(ClusterConfig, {"rewards": {"own": reward}}))
