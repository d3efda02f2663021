"""The way to the batcher: which failures are asked again, and that every item ends exactly once."""

import asyncio
import math
import time

import numpy as np
import pytest
from ray import exceptions as ray_errors
from ray import serve
from ray.serve import exceptions as serve_errors

from cluster import Encoding, Score
from cluster.errors import MAX_RETRY_AFTER_S, NotFinite, NotReady, Overloaded
from cluster.serving.batching import app_handle, batcher_client
from cluster.serving.protocol import BatchResult, from_bytes, to_bytes
from cluster.types import SCORING_VERSION

pytestmark = pytest.mark.usefixtures("virtual_time")

FULL = Overloaded("9 tokens wait", retry_after_s=0.1)


def score(i):
    extra = {"retemplated": "chatml", "scoring_version": SCORING_VERSION}
    return Score(i, 2, 1, False, 0.5, 0.25, "m", f"r{i}", "invariant", **extra)


class Batcher:
    """A handle. script: what happens to each call, the last one to all that follow: an exception,
    None for no answer ever, or by id what takes the place of a score (None: nothing)."""

    def __init__(self, *script):
        self.script, self.asked, self.score_bytes = list(script), [], self

    def remote(self, ask):
        self.caller = asyncio.current_task()
        self.asked.append([int(e.input_ids[0]) for e in from_bytes(ask)[0].encodings()])
        now = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        answer = asyncio.Future()
        if isinstance(now, BaseException):
            answer.set_exception(now)
        elif now is not None:
            scores = [item for i in self.asked[-1] if (item := now.get(i, score(i)))]
            answer.set_result(to_bytes(BatchResult.from_scores(scores)))
        return answer


@pytest.fixture
def ask(monkeypatch):
    async def ask(batcher, *ids, deadline=None, patient=True, says=""):
        """Scores, or codes of errors."""
        monkeypatch.setattr(app_handle, "serve_controller", lambda: "the one")
        monkeypatch.setattr(serve, "get_deployment_handle", lambda *_, **__: batcher)
        asked = {i: Encoding(np.full(2, i, np.int32), n_bos=1, retemplated="chatml") for i in ids}
        client, found = batcher_client.BatcherClient("app", patient=patient), {}
        async for i, item in client.results(asked, 0, deadline):
            assert i not in found, "answered twice"
            assert isinstance(item, Score) or (item.item == i and says in item.message)
            assert "secret" not in str(item)
            found[i] = item if isinstance(item, Score) else item.code
        return [found[i] for i in ids]

    return ask


def inside_task(cause):
    return ray_errors.RayTaskError("score", "traceback", cause).as_instanceof_cause()


ID = "ff" * 28
LOST = [
    ray_errors.ActorDiedError(),
    ray_errors.ActorUnavailableError("gone", None),
    ray_errors.ObjectLostError(ID, None, ""),
    ray_errors.ObjectFetchTimedOutError(ID, None, ""),
    ray_errors.OwnerDiedError(ID, None, ""),
    ray_errors.ObjectReconstructionFailedError(ID, None, ""),
    ray_errors.NodeDiedError("gone"),
    ray_errors.LocalRayletDiedError(),
    ray_errors.WorkerCrashedError(),
    ray_errors.RpcError("reset"),
    serve_errors.RequestCancelledError(),
    serve_errors.BackPressureError(5, 2),
    asyncio.CancelledError(),
    NotReady("starting"),
    FULL,
]
MISTAKES = {
    "maybe a lost node": (ray_errors.RaySystemError("a secret"), 3),
    "an answer that says it is incomplete": (batcher_client.IncompleteResponse(), 3),
    "an answer that lacks an item": ({1: None}, 1),
    "a bug here": (KeyError("a secret"), 1),
    "a bug there": (inside_task(ValueError("a secret")), 1),
}


@pytest.mark.parametrize("error", LOST, ids=lambda error: type(error).__name__)
async def test_what_was_lost_or_refused_is_asked_again_until_it_is_answered(ask, error):
    told = [error]
    if isinstance(error, Exception):
        told += [inside_task(error), inside_task(inside_task(error))]
    assert await ask(Batcher(*told * 4, {}), 1, 2) == [score(1), score(2)]


@pytest.mark.parametrize(("mistake", "n_asked"), MISTAKES.values(), ids=MISTAKES)
async def test_a_mistake_of_ours_ends_every_item_and_tells_no_details(ask, mistake, n_asked):
    batcher = Batcher(mistake)
    assert (await ask(batcher, 1, 2), len(batcher.asked)) == (["internal"] * 2, n_asked)


@pytest.mark.parametrize("seconds", [4.0, 502_403.7, math.inf])
async def test_a_pause_is_what_the_queue_asks_for_up_to_a_few_seconds(ask, seconds):
    started = time.monotonic()
    await ask(Batcher(Overloaded("full", retry_after_s=seconds), {}), 1)
    assert 0.5 <= (time.monotonic() - started) / min(seconds, MAX_RETRY_AFTER_S) <= 1


async def test_a_service_may_be_away_for_an_hour(ask):
    assert await ask(Batcher(*[NotReady("starting") for _ in range(3000)], {}), 1) == [score(1)]


async def test_an_impatient_caller_is_refused_at_once_but_not_for_a_death(ask):
    batcher = Batcher(ray_errors.ActorDiedError(), FULL, {})
    assert await ask(batcher, 1, patient=False) == ["overloaded"]


async def test_only_the_items_worth_it_are_asked_again(ask):
    batcher = Batcher({2: FULL, 3: NotFinite("NaN")}, {})
    assert await ask(batcher, 1, 2, 3) == [score(1), score(2), "not_finite"]
    assert batcher.asked == [[1, 2, 3], [2]]


@pytest.mark.parametrize(("answer", "why"), [(FULL, "9 tokens wait"), (None, "in time")])
async def test_at_the_deadline_an_error_says_what_stood_in_the_way(ask, answer, why):
    found = await ask(Batcher(answer), 1, 2, deadline=time.monotonic() + 5, says=why)
    assert found == ["deadline_exceeded"] * 2


async def test_items_whose_task_is_ended_from_outside_are_answered(ask):
    batcher = Batcher({2: FULL, 3: FULL}, None)
    asyncio.get_running_loop().call_later(10, lambda: batcher.caller.cancel())
    assert await ask(batcher, 1, 2, 3) == [score(1), "internal", "internal"]
