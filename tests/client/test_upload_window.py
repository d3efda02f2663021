"""Concurrent uploads over a slow link and to a full service, in virtual time."""

import asyncio
import time

import pytest
from support.network import (
    CALL_SIZE,
    MB,
    SAMPLE_BYTES,
    TOKENS_PER_MB,
    URL,
    WHOLE_STEP,
    Network,
    make_chats,
    score_step,
    score_through,
    start_calls,
)

from cluster import AsyncHttpClient, Score, rewards_of
from cluster.client.http.response import HttpResponse
from cluster.errors import DeadlineExceeded, NotReady
from cluster.lab.virtual_time import advance_clock

pytestmark = pytest.mark.usefixtures("virtual_time")

in_any_calls = pytest.mark.parametrize(
    "size", [1, CALL_SIZE, WHOLE_STEP], ids=["singles", "calls", "one call"]
)
SERVE_TIMEOUTS = {
    "serve run": HttpResponse(408, b"Request timed out after 20s."),
    "reward-cluster serve": HttpResponse(503, b'{"error": {"code": "not_ready", "message": "?"}}'),
}


@pytest.fixture
def network(monkeypatch):
    return Network(monkeypatch)


@in_any_calls
async def test_a_step_crosses_a_slow_link_once_and_uploading_costs_no_patience(network, size):
    network.bytes_per_s = 0.4 * MB

    await score_step(megabytes=24, size=size, patience_s=30)

    assert network.n_uploaded == pytest.approx(24 * MB, rel=0.01)


@pytest.mark.slow
@in_any_calls
@pytest.mark.parametrize("patience_s", [None, 15])
async def test_a_step_finishes_if_a_tunnel_hides_its_progress(network, size, patience_s):
    network.bytes_per_s = 0.1 * MB
    network.buffer_bytes = 8 * MB

    await score_step(megabytes=12, size=size, patience_s=patience_s)

    if patience_s is None:
        assert network.n_uploaded == pytest.approx(12 * MB, rel=0.01)


@pytest.mark.slow
@in_any_calls
@pytest.mark.parametrize("command", SERVE_TIMEOUTS)
async def test_an_upload_may_outlast_the_patience_and_serves_timeout(network, size, command):
    network.bytes_per_s = 0.1 * MB
    network.gateway_timeout = 20, SERVE_TIMEOUTS[command]

    await score_step(megabytes=10, size=size, patience_s=15)

    assert network.n_uploaded < 2 * 10 * MB


@pytest.mark.slow
@in_any_calls
@pytest.mark.parametrize(
    ("body_timeout_s", "bytes_per_s", "megabytes"), [(1, MB, 8), (30, MB / 10, 12), (30, 2000, 0.3)]
)
async def test_a_step_finishes_within_a_limit_on_each_upload(
    network, size, body_timeout_s, bytes_per_s, megabytes
):
    network.serve(body_timeout_s=body_timeout_s)
    network.bytes_per_s = bytes_per_s

    await score_step(megabytes=megabytes, size=size, patience_s=60)


@pytest.mark.thorough
@pytest.mark.parametrize("size", [10, CALL_SIZE, WHOLE_STEP], ids=["small", "calls", "one call"])
async def test_a_deadline_on_a_slow_link_fails_only_the_later_samples(network, size):
    network.bytes_per_s = 1.25 * MB
    async with AsyncHttpClient(URL) as client:
        step = start_calls(client, make_chats(megabytes=48), size, deadline_s=30)
        results = [result for call in await asyncio.gather(*step) for result in call]

    assert sum(isinstance(result, Score) for result in results) > len(results) / 2


async def test_a_short_outage_after_a_long_upload_is_retried(network):
    network.bytes_per_s = 0.1 * MB
    network.gateway_timeout = 80, HttpResponse(502, b"Bad Gateway")
    outage_at = time.monotonic() + 80

    def fail_during_outage(sent):
        is_down = outage_at - 0.5 < sent.at < outage_at + 2
        network.gateway_timeout = (None, None) if is_down else network.gateway_timeout
        return HttpResponse(502, b"Bad Gateway") if is_down else None

    network.gateway = fail_during_outage

    await score_step(megabytes=12, size=WHOLE_STEP, patience_s=60)


@pytest.mark.thorough
async def test_a_body_that_has_waited_for_the_link_still_has_its_patience(network):
    network.bytes_per_s = 0.2 * MB
    network.gateway = lambda _: HttpResponse(502, b"") if len(network.sent) == 4 else None

    await score_step(megabytes=29, size=WHOLE_STEP, patience_s=30)


async def test_slow_uploads_to_a_stalled_and_full_service_end():
    async def read_and_reject(body, headers):
        await asyncio.sleep(12)
        return HttpResponse(429, b'{"error": {"code": "overloaded", "message": "it is full"}}')

    async with asyncio.timeout(300):
        with pytest.raises(NotReady, match="gave up"):
            await score_through(read_and_reject, [("1", "x" * 4 * MB)] * 2, patience_s=60)


async def test_an_outage_behind_a_gateway_that_reads_each_body_ends_the_call():
    async def read_and_fail(body, headers):
        await asyncio.sleep(len(body) / 10_000)
        return HttpResponse(502, b"Bad Gateway")

    async with asyncio.timeout(200):
        with pytest.raises(NotReady, match="gave up"):
            await score_through(read_and_fail, [("1", "x" * 300_000)], patience_s=60)


async def test_a_silent_service_is_given_up_after_about_the_patience():
    async with asyncio.timeout(660):
        with pytest.raises(NotReady, match="gave up"):
            await score_through(lambda *_: asyncio.Future(), [("1", "x" * MB)], patience_s=600)


@pytest.mark.parametrize("deadline_s", [210, 300])
async def test_a_silent_connection_leaves_time_for_a_retry_before_the_deadline(network, deadline_s):
    healthy = network._forward

    async def vanish_once(*_, **__):
        network._forward = healthy
        await asyncio.Future()

    network._forward = vanish_once

    async with AsyncHttpClient(URL) as client:
        results = await client.score([("1", "x" * MB)], deadline_s=deadline_s)

    assert rewards_of(results) == [1]


async def test_small_bodies_take_turns_once_they_have_been_too_slow(network):
    network.serve(body_timeout_s=5)
    network.bytes_per_s = 20_000
    chats = [(str(i), "x" * 10_000) for i in range(32)]

    async with AsyncHttpClient(URL) as client:
        unmerged = (client.score([chat], step=i) for i, chat in enumerate(chats))
        results = await asyncio.gather(*unmerged)

    assert [rewards_of(call) for call in results] == [[i] for i in range(len(chats))]


async def test_a_sample_that_can_never_arrive_in_time_ends_its_call(network):
    network.serve(body_timeout_s=5)
    network.bytes_per_s = 0.1 * MB

    async with AsyncHttpClient(URL, patience_s=60) as client, asyncio.timeout(80):
        with pytest.raises(NotReady, match=r"raise http\.body_timeout_s"):
            await client.score([("1", "x" * MB)])


@pytest.mark.thorough
async def test_a_blocked_event_loop_does_not_slow_a_busy_client_for_good(network):
    network.scoring_s = 5
    async with AsyncHttpClient(URL) as client:
        first = asyncio.create_task(client.score(make_chats(megabytes=1)))
        await asyncio.sleep(1)
        advance_clock(400)
        await asyncio.sleep(0.5)

        step = start_calls(client, make_chats(megabytes=48))
        await asyncio.gather(first, *step)

    assert network.most_running >= 10


@pytest.mark.slow
@pytest.mark.parametrize("size", [CALL_SIZE, WHOLE_STEP], ids=["calls", "one call"])
async def test_a_full_service_does_not_get_each_waiting_body_again(network, size):
    network.serve(max_tokens_per_request=32 * TOKENS_PER_MB)
    network.scoring_s = 10

    await score_step(megabytes=128, size=size)

    assert network.n_uploaded < 1.6 * 128 * MB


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


async def test_waiting_for_room_costs_no_patience_while_the_service_scores(network):
    network.serve(max_tokens_per_request=2 * TOKENS_PER_MB)
    network.scoring_s = 20

    await score_step(megabytes=8, patience_s=10)


async def test_urgent_small_and_control_calls_are_sent_while_a_step_waits(network):
    network.bytes_per_s = 0.5 * MB
    async with AsyncHttpClient(URL) as client:
        step = start_calls(client, make_chats(megabytes=24), size=4 * CALL_SIZE)
        await asyncio.sleep(1)
        n_sent = len(network.sent)
        assert n_sent < len(step)

        urgent = client.score(make_chats(megabytes=1), strict=True, priority=1)
        small = client.score([("1", "short")], strict=True)
        others = asyncio.gather(urgent, small, client.ready())
        await asyncio.sleep(0.5)

        assert len(network.sent) == n_sent + 3
        await others
        for call in step:
            call.cancel()


@pytest.mark.parametrize("n_services", [1, 7])
async def test_each_quick_call_takes_one_request_and_is_scored_once(network, n_services):
    network.serve(n_services=n_services)

    await score_step(megabytes=32, size=CALL_SIZE // 2)

    assert len(network.sent) == 64
    assert network.n_scored == 32 * MB // SAMPLE_BYTES


async def test_a_call_stops_overlapping_once_a_balancer_has_lost_a_token(network):
    network.serve(n_services=31, max_items=1)
    network.scoring_s = 15
    async with AsyncHttpClient(URL) as client:
        call = asyncio.create_task(client.score(make_chats(megabytes=0.4), strict=True))
        await asyncio.sleep(120)
        n_sent = len(network.sent)
        await asyncio.sleep(45)

        requests_per_sample = 7  # Three bodies whose polls are lost, and one without polling.
        assert 0 < len(network.sent) - n_sent <= requests_per_sample + 1
        await call


@pytest.mark.thorough
async def test_cancelled_calls_leave_the_window_and_the_service(network):
    network.bytes_per_s = 10 * MB
    network.scoring_s = 100
    async with AsyncHttpClient(URL) as client:
        step = start_calls(client, make_chats(megabytes=72))
        await asyncio.sleep(8)
        assert network.n_running

        for call in step:
            call.cancel()
        await asyncio.sleep(1)

        assert network.n_running == 0
        await client.score(make_chats(megabytes=6), strict=True, deadline_s=105)


@pytest.mark.thorough
async def test_a_deadline_ends_a_moving_upload_and_the_wait_in_the_window(network):
    network.bytes_per_s = 5 * MB
    async with AsyncHttpClient(URL) as client, asyncio.timeout(6.1):
        step = start_calls(client, make_chats(megabytes=72), deadline_s=5)
        results = await asyncio.gather(*step)

    assert {type(result) for result in results[-1]} == {DeadlineExceeded}
    assert len(network.sent) < len(step)


@pytest.mark.thorough
async def test_waiting_calls_do_not_each_wait_for_an_outage_anew(network):
    network.is_down = True
    # An attempt and its probe take 20 s. No call is sent once the first attempts have failed.
    limit_s = 2 * 20 + 2
    async with AsyncHttpClient(URL, patience_s=15) as client, asyncio.timeout(limit_s):
        step = start_calls(client, make_chats(megabytes=72))
        errors = await asyncio.gather(*step, return_exceptions=True)

    assert {type(error) for error in errors} == {NotReady}
    assert all("no route to host" in error.message for error in errors)


@pytest.mark.parametrize("scoring_s", [1, 15])
async def test_a_service_without_polling_gets_concurrent_calls_together(network, scoring_s):
    network.serve(polls=False)
    network.scoring_s = scoring_s

    await score_step(megabytes=20)

    assert network.most_running == 20
    assert network.n_uploaded == pytest.approx(20 * MB, rel=0.01)


async def test_requests_still_overlap_after_one_has_failed(network):
    async def fail_once(samples, options):
        del network.score
        await asyncio.sleep(0.1)
        raise NotReady("the service is restarting")

    network.score = fail_once
    network.scoring_s = 5
    async with AsyncHttpClient(URL) as client:
        await client.score(make_chats(megabytes=3), strict=True)
        await client.score(make_chats(megabytes=8), strict=True)

    assert network.most_running == 2


@pytest.mark.parametrize("size", [3 * CALL_SIZE, WHOLE_STEP], ids=["calls", "one call"])
async def test_a_gateways_rate_limit_is_not_taken_for_a_full_service(network, size):
    rejections = [HttpResponse(429, b"Too Many Requests")]
    network.gateway = lambda _: rejections.pop() if rejections else None
    network.scoring_s = 5
    started_at = time.monotonic()

    await score_step(megabytes=15, size=size)

    assert time.monotonic() - started_at < 2 * network.scoring_s


async def test_ctrl_c_within_a_call_frees_its_place_in_the_window(network):
    def interrupt(_):
        raise KeyboardInterrupt

    async with AsyncHttpClient(URL) as client:
        network.gateway = interrupt
        for _ in range(10):
            with pytest.raises(KeyboardInterrupt):
                await client.score(make_chats(megabytes=7))
        network.gateway = lambda _: None

        async with asyncio.timeout(10):
            await client.score(make_chats(megabytes=7), strict=True)
