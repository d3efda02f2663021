"""Concurrent uploads over a slow link and to a full service, in virtual time."""

import asyncio
import io
import time
from itertools import cycle

import aiohttp
import httpx
import pytest
from support.http import made_score

from cluster import AsyncHttpClient, rewards_of
from cluster.config import HttpConfig
from cluster.errors import DeadlineExceeded, NotReady
from cluster.serving.client.http import seen_progress, upload_window
from cluster.serving.client.http.response import HttpResponse
from cluster.serving.client.http.transport import HttpTransport
from cluster.serving.http.app import build_http_app
from cluster.serving.http.polled_requests import PolledRequests
from cluster.serving.progress import Progress

pytestmark = pytest.mark.usefixtures("virtual_time")

MB = 10**6
SAMPLE_BYTES = 25_000
CALL_SIZE = 40
"""Such a call has 1 MB, and is not merged with others."""
WHOLE_STEP = 10_000
"""A call of this size holds all samples of a step."""
TOKENS_PER_MB = MB // 16
CHUNK_BYTES = 2**16


class Network:
    """The real HTTP layer behind a shared link. A sample's reward is its prompt."""

    plan_id = ""

    def __init__(self):
        self.bytes_per_s = 100 * MB
        self.scoring_s = 1
        self.is_down = False
        self.n_uploaded = self.n_requests = self.n_running = self.most_running = 0
        self.wire = asyncio.Lock()
        self.serve()

    def serve(self, n_services=1, polls=True, **limits):
        config = HttpConfig(**limits)
        apps = []
        for _ in range(n_services):
            polled = PolledRequests(config.deadline_s, self.progress, lambda _: asyncio.sleep(0))
            apps.append(build_http_app(self, config, polled=polled if polls else None))
        self.apps = cycle(apps)

    async def progress(self):
        return [Progress(time.monotonic(), "it is scoring")]

    async def score(self, samples, options):
        self.n_running += 1
        self.most_running = max(self.most_running, self.n_running)
        try:
            await asyncio.sleep(self.scoring_s)
        finally:
            self.n_running -= 1
        return [made_score(float(sample.body[0])) for sample in samples]

    async def score_each(self, samples, options, emit):
        emit(dict(enumerate(await self.score(samples, options))))

    async def ready(self):
        return True

    async def carry(self, data):
        if not isinstance(data, bytes | io.BytesIO):
            async for part in data:
                async for chunk in self.carry(part):
                    yield chunk
            return
        body = io.BytesIO(data) if isinstance(data, bytes) else data
        while chunk := body.read(CHUNK_BYTES):
            async with self.wire:
                await asyncio.sleep(len(chunk) / self.bytes_per_s)
            self.n_uploaded += len(chunk)
            yield chunk

    async def request(self, method, url, timeout_s, data=b"", **options):
        self.n_requests += 1
        if self.is_down:
            await asyncio.sleep(min(timeout_s, 10))
            raise aiohttp.ClientConnectionError("no route to host")
        transport = httpx.ASGITransport(next(self.apps))
        async with asyncio.timeout(timeout_s), httpx.AsyncClient(transport=transport) as client:
            sent = await client.request(method, url, content=self.carry(data), **options)
        return HttpResponse(sent.status_code, sent.content, sent.headers.get("Retry-After"))


@pytest.fixture
def network(monkeypatch):
    network = Network()
    monkeypatch.setattr(HttpTransport, "_request", network.request)
    monkeypatch.setattr(seen_progress, "_by_url", {})
    monkeypatch.setattr(upload_window, "_polls_fail_until", {})
    monkeypatch.setattr(upload_window, "_polled_urls", set())
    return network


def make_chats(megabytes):
    return [(str(i), "x" * SAMPLE_BYTES) for i in range(megabytes * MB // SAMPLE_BYTES)]


def start_calls(client, chats, size=CALL_SIZE, **options):
    calls = (client.score(chats[i : i + size], **options) for i in range(0, len(chats), size))
    return [asyncio.create_task(call) for call in calls]


async def score_step(megabytes, size=CALL_SIZE, **settings):
    chats = make_chats(megabytes)
    async with AsyncHttpClient("localhost", **settings) as client:
        results = await asyncio.gather(*start_calls(client, chats, size))
    rewards = [reward for call in results for reward in rewards_of(call)]
    assert rewards == list(range(len(chats)))


@pytest.mark.parametrize("size", [1, CALL_SIZE, WHOLE_STEP], ids=["singles", "calls", "one call"])
async def test_a_step_crosses_a_slow_link_once_and_waiting_costs_no_patience(network, size):
    network.bytes_per_s = 0.4 * MB

    await score_step(megabytes=24, size=size, patience_s=30)

    assert network.n_uploaded == pytest.approx(24 * MB, rel=0.01)


@pytest.mark.parametrize("size", [1, WHOLE_STEP], ids=["singles", "one call"])
async def test_bodies_that_are_too_slow_are_halved(network, size):
    network.serve(body_timeout_s=1)
    network.bytes_per_s = 1 * MB

    await score_step(megabytes=8, size=size)


@pytest.mark.parametrize("size", [CALL_SIZE, WHOLE_STEP], ids=["calls", "one call"])
async def test_a_full_service_does_not_get_each_waiting_body_again(network, size):
    network.serve(max_tokens_per_request=8 * TOKENS_PER_MB)
    network.scoring_s = 10

    await score_step(megabytes=32, size=size)

    assert network.n_uploaded < 1.5 * 32 * MB


async def test_a_client_finds_the_room_that_another_has_left(network):
    network.serve(max_requests=4)
    network.scoring_s = 5
    other = asyncio.create_task(score_step(megabytes=3))
    await asyncio.sleep(1)
    network.scoring_s = 100
    step = asyncio.create_task(score_step(megabytes=4))

    await other
    await asyncio.sleep(30)

    assert network.n_running == 4
    await step


@pytest.mark.parametrize("urgency", [{"priority": 1}, {"deadline_s": 20}])
async def test_urgent_small_and_control_calls_pass_a_steps_uploads(network, urgency):
    network.bytes_per_s = 0.5 * MB
    async with AsyncHttpClient("localhost") as client:
        step = start_calls(client, make_chats(megabytes=16))
        await asyncio.sleep(1)

        await client.score(make_chats(megabytes=1), strict=True, **urgency)
        await client.score([("1", "short")], strict=True)
        assert await client.ready()

        assert network.n_uploaded < 12 * MB
        await asyncio.gather(*step)


async def test_a_lone_call_needs_no_poll(network):
    await score_step(megabytes=1)

    assert network.n_requests == 1


async def test_cancelled_calls_leave_the_window_and_the_service(network):
    network.bytes_per_s = 1 * MB
    network.scoring_s = 100
    async with AsyncHttpClient("localhost") as client:
        step = start_calls(client, make_chats(megabytes=16))
        await asyncio.sleep(8)
        assert network.n_running

        for call in step:
            call.cancel()
        await asyncio.sleep(1)

        assert network.n_running == 0
        await client.score(make_chats(megabytes=6), strict=True, deadline_s=110)


async def test_a_deadline_ends_the_wait_in_the_window(network):
    network.bytes_per_s = 0.1 * MB
    async with AsyncHttpClient("localhost") as client:
        step = start_calls(client, make_chats(megabytes=16), deadline_s=5)

        unsent, _ = await asyncio.wait(step, timeout=5.1)

        assert {type(result) for call in unsent for result in call.result()} == {DeadlineExceeded}
        await asyncio.gather(*step)


async def test_waiting_calls_do_not_each_wait_for_an_outage_anew(network):
    network.is_down = True
    async with AsyncHttpClient("localhost", patience_s=15) as client, asyncio.timeout(31):
        step = start_calls(client, make_chats(megabytes=32))
        errors = await asyncio.gather(*step, return_exceptions=True)

    assert {type(error) for error in errors} == {NotReady}
    assert all("no route to host" in error.message for error in errors)


@pytest.mark.parametrize("scoring_s", [1, 15])
async def test_a_service_without_polling_gets_concurrent_calls_together(network, scoring_s):
    network.serve(polls=False)
    network.scoring_s = scoring_s

    await score_step(megabytes=20)

    assert network.most_running >= 14
    assert network.n_uploaded == pytest.approx(20 * MB, rel=0.01)


async def test_a_balancer_over_separate_services_ends_the_early_polls(network):
    network.serve(n_services=7)

    await score_step(megabytes=32)

    assert network.n_uploaded < 1.5 * 32 * MB


async def test_a_new_client_knows_the_balancer_that_an_earlier_one_has_found(network):
    network.serve(n_services=7)
    await score_step(megabytes=3, size=WHOLE_STEP)
    network.n_uploaded = 0

    await score_step(megabytes=3, size=WHOLE_STEP)

    assert network.n_uploaded == pytest.approx(3 * MB, rel=0.01)


async def test_requests_still_overlap_after_an_accepted_one_has_failed(network):
    async def fail_once(samples, options):
        del network.score
        await asyncio.sleep(0.1)
        raise NotReady("the service is restarting")

    network.score = fail_once
    network.scoring_s = 5
    async with AsyncHttpClient("localhost") as client:
        await client.score(make_chats(megabytes=3), strict=True)
        await client.score(make_chats(megabytes=8), strict=True)

    assert network.most_running == 2


@pytest.mark.parametrize("size", [3 * CALL_SIZE, WHOLE_STEP], ids=["calls", "one call"])
async def test_a_gateways_rate_limit_is_not_taken_for_a_full_service(network, monkeypatch, size):
    rejections = [HttpResponse(429, b"Too Many Requests")]

    async def request(_, *arguments, **options):
        return rejections.pop() if rejections else await network.request(*arguments, **options)

    monkeypatch.setattr(HttpTransport, "_request", request)
    network.scoring_s = 5
    started_at = time.monotonic()

    await score_step(megabytes=15, size=size)

    assert time.monotonic() - started_at < 2 * network.scoring_s


def put_behind_gateway(network, monkeypatch, requests_per_minute):
    passed_at = []

    async def request(_, *arguments, **options):
        now = time.monotonic()
        if sum(now - at < 60 for at in passed_at) >= requests_per_minute:
            return HttpResponse(429, b"Too Many Requests", "5")
        passed_at.append(now)
        return await network.request(*arguments, **options)

    monkeypatch.setattr(HttpTransport, "_request", request)


async def test_a_gateway_that_has_rejected_polls_gets_none_in_the_next_step(network, monkeypatch):
    n_calls = 16
    put_behind_gateway(network, monkeypatch, requests_per_minute=20)
    await score_step(megabytes=n_calls)
    await asyncio.sleep(60)
    network.n_requests = 0

    await score_step(megabytes=n_calls)

    assert network.n_requests == n_calls


async def test_polls_also_stop_if_the_gateway_rejects_the_upload_after_them(network, monkeypatch):
    n_calls = 4
    put_behind_gateway(network, monkeypatch, requests_per_minute=6)
    async with AsyncHttpClient("localhost") as client:
        for _ in range(n_calls):
            await client.score(make_chats(megabytes=3), strict=True)
        await asyncio.sleep(60)
        network.n_requests = 0

        for _ in range(n_calls):
            await client.score(make_chats(megabytes=3), strict=True)

    assert network.n_requests == n_calls


async def test_polls_also_stop_if_each_call_has_a_new_client(network, monkeypatch):
    n_calls = 4
    put_behind_gateway(network, monkeypatch, requests_per_minute=6)
    for _ in range(n_calls):
        await score_step(megabytes=3, size=WHOLE_STEP)
    await asyncio.sleep(60)
    network.n_requests = 0

    for _ in range(n_calls):
        await score_step(megabytes=3, size=WHOLE_STEP)

    assert network.n_requests == n_calls


async def test_ctrl_c_within_a_call_frees_its_place_in_the_window(network, monkeypatch):
    async def interrupt(*arguments, **options):
        raise KeyboardInterrupt

    async with AsyncHttpClient("localhost") as client:
        with monkeypatch.context() as patch:
            patch.setattr(HttpTransport, "_request", interrupt)
            with pytest.raises(KeyboardInterrupt):
                await client.score(make_chats(megabytes=3))

        async with asyncio.timeout(10):
            await client.score(make_chats(megabytes=3), strict=True)


@pytest.mark.parametrize("n_others", [3, 4])
async def test_a_service_that_was_briefly_full_soon_gets_all_calls(network, n_others):
    network.serve(max_requests=4)
    network.scoring_s = 2
    others = asyncio.gather(*(score_step(megabytes=1) for _ in range(n_others)))
    await asyncio.sleep(1.5)
    network.scoring_s = 10

    async with asyncio.timeout(2 * network.scoring_s):
        await score_step(megabytes=12, size=3 * CALL_SIZE)

    await others
