"""Without a deadline, a call waits for as long as the service makes progress, and no longer."""

import asyncio
import math
import time
from concurrent.futures import Future
from contextlib import nullcontext
from itertools import cycle
from types import SimpleNamespace

import httpx
import pytest
from support.http import made_score

from cluster.config import HttpConfig
from cluster.errors import ConfigError, DeadlineExceeded, InvalidInput, NotReady
from cluster.integrations.service import HookService
from cluster.serving import wire
from cluster.serving.batching.waits import MODEL, Waits
from cluster.serving.calls import CallOptions
from cluster.serving.client.actor_progress import ActorProgress, Stalled
from cluster.serving.client.http_call import ScoreCall
from cluster.serving.client.http_response import HttpResponse
from cluster.serving.http.api_keys import KeyRing
from cluster.serving.http.app import build_http_app
from cluster.serving.http.polled_requests import ABANDONED_AFTER_S, PolledRequests
from cluster.serving.progress import Progress
from cluster.serving.scoring import progress_probe

pytestmark = pytest.mark.usefixtures("virtual_time")
SCORE, BODY = made_score(1.0), {"conversations": [{"text": "Hi"}]}


class Service:
    """Ingress replicas that take turns. A call takes `takes_s`; progress ends at `stalls_at`."""

    plan_id, result = "", SCORE

    def __init__(self, takes_s=1000, stalls_at=math.inf, n=2, polls=True, **settings):
        self.takes_s, self.stalls_at, self.began = takes_s, stalls_at, time.monotonic()
        self.n_started = self.n_running = 0
        config = HttpConfig(**settings)
        self.replicas = [
            PolledRequests(config.deadline_s, self.progress, self.forward) for _ in range(n)
        ]
        self.apps = cycle(
            build_http_app(self, config, keys=KeyRing([]), polled=each if polls else None)
            for each in self.replicas[:]
        )

    @property
    def elapsed_s(self):
        return time.monotonic() - self.began

    async def progress(self):
        return Progress(min(time.monotonic(), self.began + self.stalls_at), "it is asleep")

    async def forward(self, *poll):
        responses = await asyncio.gather(*(each.poll_here(*poll) for each in self.replicas))
        return next(filter(None, responses), None)

    async def score(self, chats, options):
        self.n_started, self.n_running = self.n_started + 1, self.n_running + 1
        try:
            async with asyncio.timeout_at(options.deadline):
                return await asyncio.sleep(self.takes_s, [self.result])
        except TimeoutError:
            return [DeadlineExceeded("expired in the queue")]
        finally:
            self.n_running -= 1

    async def post(self, **request):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(next(self.apps))) as client:
            return await client.post("http://localhost/v1/score", **request)

    async def call(self, patience_s=None, deadline_s=None):
        options = CallOptions.create(1, deadline_s=deadline_s)
        call = ScoreCall("http://localhost", ["Hi"], options, patience_s, clock=time.monotonic)
        while (body := call.build_next_body()) is not None:
            sent = await self.post(content=body, headers=call.build_headers())
            call.handle_response(HttpResponse(sent.status_code, sent.content, "5"))
            await asyncio.sleep(call.pause_s)
        return call.collect_results()[0]

    def make_actor(self, error=None, responds=True):
        def remote(request):
            report = {"idle_s": max(0, self.elapsed_s - self.stalls_at), "cause": "it is asleep"}
            future = Future()
            if responds:
                future.set_result(wire.make_response(error or report))
            return SimpleNamespace(future=lambda: future)

        return SimpleNamespace(package_version="", handle=SimpleNamespace(remote=remote))


@pytest.mark.parametrize("deadline_s", [None, 1100])
async def test_a_request_outlasts_the_default_limits_and_is_scored_once(deadline_s):
    service = Service()
    assert (await service.call(deadline_s=deadline_s), service.n_started) == (SCORE, 1)


async def test_a_caller_that_is_rejected_waits_behind_the_others():
    service = Service(takes_s=700, n=1, max_requests=1)
    assert await asyncio.gather(service.call(), service.call()) == [SCORE, SCORE]
    assert service.elapsed_s >= 1400


@pytest.mark.parametrize(("patience_s", "limit_s"), [(None, 300), (20, 20), (700, 700)])
async def test_a_stalled_request_is_cancelled_and_fails_with_the_cause(patience_s, limit_s):
    service = Service(stalls_at=50)
    error = await service.call(patience_s)
    assert isinstance(error, DeadlineExceeded)
    assert f"no progress for {limit_s} s: it is asleep" in error.message
    assert service.elapsed_s == pytest.approx(50 + limit_s, abs=1)
    await asyncio.sleep(1)
    assert service.n_running == 0


async def test_time_without_progress_counts_before_and_after_a_request_is_accepted():
    service = Service(stalls_at=0, n=1, max_requests=1)
    first = asyncio.create_task(service.call(30))
    await asyncio.sleep(1)
    assert {type(await service.call(60)), type(await first)} == {DeadlineExceeded}
    assert service.elapsed_s == pytest.approx(61, abs=1)


@pytest.mark.parametrize("stalls_at", [0, math.inf])
async def test_a_deadline_is_absolute(stalls_at):
    service = Service(stalls_at=stalls_at)
    assert (await service.call(20, deadline_s=400)).message == "expired in the queue"
    assert service.elapsed_s == pytest.approx(400, abs=1)


async def test_retries_that_keep_failing_are_not_progress():
    service = Service(takes_s=15)
    service.result = NotReady("the judge is down")
    with pytest.raises(NotReady, match="gave up"):
        await service.call(60)


async def test_a_request_finishes_although_its_polls_reach_another_service():
    service = Service(takes_s=100)
    service.replicas.clear()
    assert await service.call() == SCORE


async def test_the_services_deadline_applies_unless_both_sides_poll():
    assert (await Service().post(json=BODY)).status_code == 504
    assert (await Service(polls=False).call()).message == "expired in the queue"


async def test_a_request_that_nobody_polls_is_cancelled():
    service = Service()
    assert (await service.post(json=BODY, headers={"X-Reward-Wait-S": "1"})).status_code == 202
    assert service.n_running == 1
    await asyncio.sleep(ABANDONED_AFTER_S + 1)
    assert service.n_running == 0
    assert (await service.post(json=BODY, headers={"X-Reward-Wait-S": "nan"})).status_code == 400


async def test_a_ray_call_outlasts_its_patience():
    call = asyncio.sleep(5000, SCORE)
    assert await ActorProgress(600).get_async(Service().make_actor(), call) == SCORE


@pytest.mark.parametrize(
    ("actor", "ends_at", "cause"),
    [
        ({}, 1600, "it is asleep"),
        ({"responds": False}, 600, "does not respond"),
        ({"error": InvalidInput("the service has no method")}, 600, "too old"),
    ],
)
async def test_a_stalled_ray_call_fails_with_the_cause(actor, ends_at, cause):
    service = Service(stalls_at=1000)
    with pytest.raises(Stalled) as caught:
        await ActorProgress(600).get_async(service.make_actor(**actor), asyncio.sleep(5000))
    assert cause in caught.value.list_errors(1)[0].message
    assert service.elapsed_s == pytest.approx(ends_at, abs=1)


def test_progress_is_that_of_the_slowest_stage_with_work():
    model, rules = {"model": (90, "queued")}, {"rule": (1, "running"), "unused": (math.inf, "")}
    assert Progress.of([model, rules], 100) == (10, "queued")
    assert Progress.of([model, {"model": (5, "")}, rules], 100) == (95, "queued")
    assert Progress.of([{"model": (90, "")}, rules], 100) == (99, "running")


@pytest.mark.parametrize(
    ("stages", "idle_s", "cause"),
    [
        ([("app", MODEL)], 2, "queued"),
        ([("app", "rule")], 1, "running"),
        ([("app", MODEL), ("app", "judge")], 500, "judging"),
        ([("old", MODEL)], 30, "'old' does not respond"),
        ([], 30, "tokenized"),
    ],
)
async def test_only_the_stages_that_a_process_waits_for_count(monkeypatch, stages, idle_s, cause):
    reports = {
        ("app", "Batcher"): {"model": (2, "queued")},
        ("app", "Rewards"): {"rule": (1, "running"), "judge": (500, "judging")},
    }

    async def call_all_replicas(handle, *_, **__):
        return [reports.get(handle)]

    def make_handle(*target):
        return SimpleNamespace(open_call=lambda: nullcontext(target))

    monkeypatch.setattr(progress_probe, "waits", waits := Waits())
    monkeypatch.setattr(progress_probe, "AppHandle", make_handle)
    monkeypatch.setattr(progress_probe, "call_all_replicas", call_all_replicas)
    waits.note_result("old", "Batcher")
    await asyncio.sleep(30)
    with waits.track(stages):
        progress = await progress_probe.ProgressProbe().fetch()
    assert time.monotonic() - progress.at == pytest.approx(idle_s)
    assert cause in progress.cause


async def test_a_short_outage_does_not_limit_the_wait_that_follows():
    service = Service(takes_s=0, n=1, max_requests=1)
    service.result = NotReady("the judge is down")
    first = asyncio.create_task(service.call(60))
    await asyncio.sleep(22)
    service.result, service.takes_s = SCORE, 100
    assert await service.call(60) == await first == SCORE


@pytest.mark.parametrize("value", ["10m", "0", "nan", "inf"])
def test_an_invalid_patience_names_its_variable(monkeypatch, value):
    monkeypatch.setenv("REWARD_CLUSTER_PATIENCE_S", value)
    with pytest.raises(ConfigError, match="REWARD_CLUSTER_PATIENCE_S must be"):
        HookService("localhost:1").open_client()
