"""A judge's silence alone blames no sample. Time is virtual, and no default is scaled."""

import asyncio

import pytest
from support.generated_judge import ROUTINGS, Backend, Freeze, GeneratedJudge
from support.simulated_judge import SUBSTITUTE, read_number, rejection


@pytest.mark.parametrize("min_token_limit", [0, 1024])
@pytest.mark.parametrize("routing", ROUTINGS)
def test_only_an_endless_reply_is_blamed_although_a_replica_freezes(routing, min_token_limit):
    freeze = Freeze(replica=0, start_s=5, end_s=300)
    backend = Backend(routing=routing, freezes=(freeze,), min_token_limit=min_token_limit)
    server = GeneratedJudge(backend, endless=[100])

    assert server.score(256, timeout_s=30) == {100: SUBSTITUTE}


@pytest.mark.parametrize("routing", ROUTINGS)
def test_a_replica_that_stays_frozen_is_an_outage(routing):
    freeze = Freeze(replica=0, start_s=5, end_s=1e6)
    server = GeneratedJudge(Backend(replicas=2, routing=routing, freezes=(freeze,)))

    failures = server.score(128)

    assert set(failures.values()) <= {"not_ready", "deadline_exceeded"}


def test_a_freeze_during_the_last_attempt_blames_no_sample():
    server = GeneratedJudge(Backend())
    post = server.post
    n_attempts = 0

    async def lose_requests(request):
        nonlocal n_attempts
        if read_number(request) == 0 and server.now < 150:
            is_attempt = "max_tokens" not in request
            n_attempts += is_attempt
            if is_attempt or n_attempts >= 3:
                await asyncio.Event().wait()
        return await post(request)

    server.post = lose_requests

    assert server.score(20, timeout_s=30) == {}


@pytest.mark.parametrize(
    ("response", "share"),
    [
        (rejection(400, "Use 'max_completion_tokens' instead."), 1),
        (rejection(500, "The reply is not valid JSON."), 1),
        ((200, {}, '{"choices": []}'), 1),
        (rejection(429, **{"retry-after": "2"}), 0.3),
        (rejection(502), 0.2),
    ],
    ids=["renamed", "unparsed", "empty", "throttled", "flaky"],
)
def test_rejected_probes_do_not_cost_an_endless_reply_its_substitute(response, share):
    server = GeneratedJudge(Backend(), endless=[0])
    post = server.post

    async def reject_probes(request):
        if "max_tokens" in request and server.random.random() < share:
            return response
        return await post(request)

    server.post = reject_probes

    assert server.score(20) == {0: SUBSTITUTE}


LIMIT_NAMES = ["max_tokens", "max_completion_tokens"]


@pytest.mark.parametrize("options", [{}, {"max_tokens": 10**6}, {"max_completion_tokens": 10**6}])
@pytest.mark.parametrize("ignored", LIMIT_NAMES)
def test_a_probe_ends_an_endless_reply_if_either_name_limits_it(ignored, options):
    server = GeneratedJudge(Backend(), endless=[0])
    post = server.post
    server.post = lambda request: post({k: v for k, v in request.items() if k != ignored})

    assert server.score(20, timeout_s=30, options=options) == {0: SUBSTITUTE}


@pytest.mark.parametrize("is_configured", [False, True])
@pytest.mark.parametrize(("refused", "accepted"), [LIMIT_NAMES, LIMIT_NAMES[::-1]])
def test_a_gateway_that_refuses_one_name_hides_no_frozen_replica(refused, accepted, is_configured):
    server = GeneratedJudge(Backend())
    post = server.post

    async def refuse_or_freeze(request):
        if refused in request:
            return rejection(422, "Extra inputs are not permitted.")
        if read_number(request) == 0:
            await asyncio.Event().wait()
        return await post(request)

    server.post = refuse_or_freeze
    options = {accepted: 10**6} if is_configured else {}

    assert server.score(20, timeout_s=30, options=options)[0] != SUBSTITUTE


@pytest.mark.parametrize("min_token_limit", [0, 1024])
@pytest.mark.parametrize("failure", ["reset", 408, 500, 504, 520])
def test_a_probe_is_repeated_after_a_passing_failure(failure, min_token_limit):
    def fail_at_times(server, _):
        if server.random.random() > 0.1:
            return None
        if failure == "reset":
            raise ConnectionResetError
        return rejection(failure)

    server = GeneratedJudge(Backend(min_token_limit=min_token_limit), endless=[0, 1])
    server.reject = fail_at_times

    assert server.score(20) == {0: SUBSTITUTE, 1: SUBSTITUTE}


@pytest.mark.parametrize("proxy_s", [10, 29.8, 30, 31])
@pytest.mark.parametrize("routing", ROUTINGS)
def test_a_proxy_that_ends_probes_does_not_hide_a_frozen_replica(routing, proxy_s):
    freeze = Freeze(replica=0, start_s=5, end_s=500)
    backend = Backend(replicas=2, routing=routing, median_s=2, proxy_s=proxy_s, freezes=(freeze,))

    assert GeneratedJudge(backend).score(256, timeout_s=30) == {}


@pytest.mark.parametrize("requests_per_s", [0.5, 1])
def test_probes_that_exhaust_a_rate_limit_are_not_taken_for_silence(requests_per_s):
    server = GeneratedJudge(Backend(requests_per_s=requests_per_s), endless=range(8))

    assert server.score(128, timeout_s=30) == dict.fromkeys(range(8), SUBSTITUTE)


def test_probes_that_are_always_throttled_end_as_an_outage():
    server = GeneratedJudge(Backend(), endless=[0])
    post = server.post

    async def throttle_probes(request):
        return rejection(429) if "max_tokens" in request else await post(request)

    server.post = throttle_probes

    assert server.score(20, timeout_s=30) == {0: "not_ready"}


@pytest.mark.thorough
def test_a_slow_server_that_recovers_within_the_patience_rates_every_sample():
    freeze = Freeze(replica=0, start_s=5, end_s=550)
    server = GeneratedJudge(Backend(replicas=1, slots=8, freezes=(freeze,)))

    assert server.score_step(timeout_s=60) == {}
