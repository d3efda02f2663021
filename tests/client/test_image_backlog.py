"""A step with images waits in the trainer, so that the service holds only a bounded part of it."""

import asyncio
import base64
import multiprocessing
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import numpy as np
import pytest
from PIL import Image
from support.http import made_score
from support.serving import TEST_TIMEOUT_S, until

from cluster import AsyncHttpClient, HttpClient, rewards_of
from cluster.client import contract, image_budget, media
from cluster.config import RewardConfig, TotalConfig
from cluster.errors import DeadlineExceeded, NotReady
from cluster.integrations.service import HookService
from cluster.launch.serve.local_cluster import free_port
from cluster.rewards.plan import RewardPlan
from cluster.types import Component

FILE_BYTES = 3000
URI_BYTES = FILE_BYTES * 4 // 3
N_IN_FLIGHT = 3
"""The number of images that fill a client's limit."""
HEALTHY = 1000
"""The number of a sample that never gets the model's error."""


def make_file(number, n_bytes=FILE_BYTES):
    return b"\x89PNG" + np.random.default_rng(number).bytes(n_bytes - 4)


def sample(number, image=None):
    """Return a sample whose reward is `number`."""
    parts = [{"type": "image", "image": image or make_file(number)}, {"type": "text", "text": "?"}]
    return [{"role": "user", "content": parts}], str(number)


class Model:
    """Holds the samples that have images until `awake` is set."""

    def __init__(self):
        self.awake = threading.Event()
        self.arrived = []
        self.n_held = 0
        self.most_held = 0
        self.error = None

    async def score(self, samples, options):
        numbers = [int(each.body[1]) for each in samples]
        n_images = len({digest for each in samples for digest in each.media or ()})
        self.n_held += n_images
        self.most_held = max(self.most_held, self.n_held)
        self.arrived += numbers
        while n_images and not self.awake.is_set():
            await asyncio.sleep(0.005)
        self.n_held -= n_images
        return [self.error if self.error and n != HEALTHY else made_score(n) for n in numbers]

    async def wait_for(self, n_samples):
        await asyncio.to_thread(until, lambda: len(self.arrived) >= n_samples)


@pytest.fixture
def model(scorer, monkeypatch):
    monkeypatch.setattr(image_budget, "MAX_BYTES_IN_FLIGHT", N_IN_FLIGHT * URI_BYTES)
    monkeypatch.setattr(contract, "MAX_IMAGE_BYTES", 1.5 * URI_BYTES)
    monkeypatch.setattr(image_budget, "MIN_STALL_S", 0.0)
    monkeypatch.setattr(media, "PLAN_TTL_S", 3600.0)  # Fetching it again would reorder calls.
    model = Model()
    scorer.score = model.score
    scorer.serving = False  # A client that gets no description of the model sends its images.
    return model


@pytest.fixture
def url(model, listen, http_app):
    yield listen(http_app())
    model.awake.set()


@pytest.fixture
def client(url):
    return AsyncHttpClient(url)


async def fill(client, model):
    """Start the calls that reach the client's limit."""
    calls = [asyncio.create_task(client.score([sample(i)])) for i in range(N_IN_FLIGHT)]
    await model.wait_for(N_IN_FLIGHT)
    return calls


@pytest.mark.parametrize("way", ["blocking", "stream", "a loop per call"])
def test_calls_from_threads_wait_in_the_trainer(url, model, way):
    client = HttpClient(url)
    hook = HookService(url)
    score = {
        "blocking": client.score,
        "stream": lambda samples: [result for _, result in client.stream(samples)],
        "a loop per call": lambda samples: asyncio.run(hook.score_async(samples)),
    }[way]
    with client, ThreadPoolExecutor(12) as pool:
        calls = [pool.submit(score, [sample(i)]) for i in range(12)]
        until(lambda: len(model.arrived) >= N_IN_FLIGHT)
        client.score([("Text does not wait.", "99")])
        model.awake.set()

    assert [rewards_of(call.result()) for call in calls] == [[i] for i in range(12)]
    assert model.most_held == N_IN_FLIGHT


async def test_async_calls_wait_in_the_trainer_and_text_passes_them(client, model):
    calls = asyncio.gather(*(client.score([sample(i)]) for i in range(100)))
    text_call = asyncio.create_task(client.score([("Hi", "-1")]))
    assert rewards_of(await text_call) == [-1]
    await model.wait_for(N_IN_FLIGHT + 1)
    model.awake.set()

    assert [rewards_of(results) for results in await calls] == [[i] for i in range(100)]
    assert model.most_held == N_IN_FLIGHT


async def test_a_shared_image_counts_once_and_pixels_count_as_encoded(client, model):
    shared = make_file(0)
    calls = [asyncio.create_task(client.score([sample(i, shared)])) for i in range(8)]
    for i in range(8):
        plain = Image.new("RGB", (100, 100), (i, 0, 0))
        calls.append(asyncio.create_task(client.score([sample(i, plain)])))

    await model.wait_for(16)
    model.awake.set()
    assert [rewards_of(await call) for call in calls] == [[i] for i in range(8)] * 2


async def test_one_call_goes_whatever_its_size(client, model):
    model.awake.set()
    assert rewards_of(await client.score([sample(i) for i in range(40)])) == [*range(40)]


async def test_other_priorities_reach_the_service_past_a_backlog(client, model):
    calls = await fill(client, model)
    for number, priority in [(10, 0), (11, 5), (12, 5), (13, -5)]:
        calls.append(asyncio.create_task(client.score([sample(number)], priority=priority)))

    await model.wait_for(N_IN_FLIGHT + 3)
    assert sorted(model.arrived[N_IN_FLIGHT:]) == [11, 12, 13]
    model.awake.set()
    await asyncio.gather(*calls)


async def test_a_call_that_expires_or_is_cancelled_is_not_sent(client, model):
    calls = await fill(client, model)
    cancelled = asyncio.create_task(client.score([sample(10)]))
    late = await client.score([sample(11), sample(12)], deadline_s=0.05)
    streamed = [result async for _, result in client.stream([sample(13)], deadline_s=0.05)]
    cancelled.cancel()
    model.awake.set()
    await asyncio.gather(*calls)
    await client.score([sample(14)])

    errors = [(type(error), error.item) for error in late + streamed]
    assert errors == [(DeadlineExceeded, 0), (DeadlineExceeded, 1), (DeadlineExceeded, 0)]
    assert model.arrived[N_IN_FLIGHT:] == [14]


async def test_cancelling_a_call_in_flight_makes_room(client, model):
    first, *others = await fill(client, model)
    waiting = asyncio.create_task(client.score([sample(10)]))
    first.cancel()

    await model.wait_for(N_IN_FLIGHT + 1)
    model.awake.set()
    assert rewards_of(await waiting) == [10]
    await asyncio.gather(*others)


async def test_a_stall_ends_the_backlog_without_sending_it(client, model):
    model.error = DeadlineExceeded("the service made no progress")
    calls = asyncio.gather(*(client.score([sample(i)]) for i in range(100)))
    await model.wait_for(N_IN_FLIGHT)
    model.awake.set()

    assert {error.message for [error] in await calls} == {"the service made no progress"}
    assert len(model.arrived) <= 3 * N_IN_FLIGHT


def score_behind_a_failure(url, model, first, second):
    """Return the result of a call that waits while the one before it fails and the next does not.

    `first` and `second` are the options of those two calls.
    """

    async def score():
        async with AsyncHttpClient(url) as client:
            ahead = [sample(i) for i in range(N_IN_FLIGHT)]
            filling = asyncio.create_task(client.score(ahead, **repeat_fields(first)))
            await model.wait_for(N_IN_FLIGHT)
            failing = asyncio.create_task(client.score(ahead, **repeat_fields(first)))
            await asyncio.sleep(0.1)
            waiting = asyncio.create_task(client.score([sample(HEALTHY)], **second))
            await asyncio.sleep(0.1)
            model.awake.set()
            await asyncio.gather(filling, failing)
            return await waiting

    def repeat_fields(options):
        return options | {"fields": options.get("fields", [{}]) * N_IN_FLIGHT}

    return asyncio.run(score())


def test_a_call_that_was_not_sent_gets_no_component_of_another_sample(url, model):
    model.error = DeadlineExceeded("the judge made no progress")
    model.error.made_of({"math": Component(1.0, "rule math")})
    results = score_behind_a_failure(url, model, {}, {})

    with pytest.raises(DeadlineExceeded, match="the judge made no progress"):
        rewards_of(results, component="math")


@pytest.mark.parametrize(
    ("stalled", "healthy"),
    [
        ({"rewards": ["a"]}, {"rewards": ["b"]}),
        ({"fields": [{"task": "a"}]}, {"fields": [{"task": "b"}]}),
        ({"adapter": "a"}, {}),
    ],
)
def test_a_stall_spares_the_calls_that_need_other_rewards(
    url, model, scorer, monkeypatch, stalled, healthy
):
    rewards = dict.fromkeys("ab", RewardConfig(call="package:function"))
    total = TotalConfig(route="task", routes={"a": {"a": 1.0}, "b": {"b": 1.0}})
    scorer.plan = RewardPlan(rewards, total)
    monkeypatch.setattr(RewardPlan, "shows_images", lambda *_: True)
    model.error = DeadlineExceeded("the reward made no progress")
    healthy = {"fields": [{"task": "b"}]} | healthy

    assert rewards_of(score_behind_a_failure(url, model, stalled, healthy)) == [HEALTHY]


def test_a_call_that_fails_at_once_spares_the_backlog(url, model, monkeypatch):
    monkeypatch.setattr(image_budget, "MIN_STALL_S", TEST_TIMEOUT_S)
    model.error = DeadlineExceeded("this call was unlucky")

    assert rewards_of(score_behind_a_failure(url, model, {}, {})) == [HEALTHY]


async def test_an_outage_raises_in_every_call(model):
    async with AsyncHttpClient(f"127.0.0.1:{free_port()}", patience_s=0) as client:
        calls = [client.score([sample(i)]) for i in range(20)]
        errors = await asyncio.gather(*calls, return_exceptions=True)

    assert {type(error) for error in errors} == {NotReady}


def test_the_reader_of_a_stream_may_score(url, model):
    model.awake.set()
    with HttpClient(url) as client:
        for i, _ in client.stream([sample(i) for i in range(2 * N_IN_FLIGHT)]):
            assert rewards_of(client.score([sample(i)], deadline_s=TEST_TIMEOUT_S)) == [i]


def test_calls_in_a_stopped_loop_block_no_other(url, model, monkeypatch):
    async def start():
        call = asyncio.create_task(hook.score_async([sample(i) for i in range(N_IN_FLIGHT)]))
        await model.wait_for(N_IN_FLIGHT)
        return call

    monkeypatch.setattr(image_budget, "CHECK_INTERVAL_S", 0.01)
    hook = HookService(url)
    with asyncio.Runner() as stopped:
        call = stopped.run(start())
        model.awake.set()

        assert rewards_of(asyncio.run(hook.score_async([sample(10)]))) == [10]
        assert rewards_of(stopped.get_loop().run_until_complete(call)) == [*range(N_IN_FLIGHT)]


def test_a_fork_and_a_pickle_start_without_the_backlog(url, model):
    with HttpClient(url) as client, ThreadPoolExecutor() as pool:
        pool.submit(client.score, [sample(i) for i in range(N_IN_FLIGHT)])
        until(lambda: model.arrived)
        child = multiprocessing.get_context("fork").Process(
            target=client.score, args=[[sample(10)]]
        )
        child.start()
        pool.submit(pickle.loads(pickle.dumps(client)).score, [sample(11)])

        until(lambda: len(model.arrived) >= N_IN_FLIGHT + 2 or not child.is_alive())
        model.awake.set()
        child.join(TEST_TIMEOUT_S)

    assert child.exitcode == 0
    assert sorted(model.arrived[N_IN_FLIGHT:]) == [10, 11]


def test_the_images_of_plain_posts_count_towards_the_ingress_limit(model, listen, http_app):
    def post(number):
        uri = "data:image/png;base64," + base64.b64encode(make_file(number)).decode()
        prompt, response = sample(number, uri)
        body = {"conversations": [{"prompt": prompt, "response": response}]}
        return httpx.post(f"{url}/v1/score", json=body, timeout=TEST_TIMEOUT_S)

    url = listen(http_app(max_tokens_per_request=URI_BYTES // 32))
    with ThreadPoolExecutor() as pool:
        first = pool.submit(post, 0)
        until(lambda: model.arrived)
        second = pool.submit(post, 1)
        until(lambda: second.done() or len(model.arrived) > 1)
        model.awake.set()

    assert first.result().status_code == 200
    assert second.result().status_code == 429
    assert "counting images" in second.result().text
