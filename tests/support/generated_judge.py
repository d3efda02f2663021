"""Judges drawn from a seed: replicas behind a balancer, with queues, time limits and freezes.

Every sample is healthy. Its reply is within all time limits while 32 requests are in flight.
"""

import asyncio
import heapq
import itertools
import math
import random
import zlib
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from support.simulated_judge import (
    NETWORK_S,
    RateLimit,
    SimulatedJudge,
    grade,
    read_number,
    rejection,
    reply,
)

N_SAMPLES = 1024
FIRST_CONCURRENCY = 32
DEFAULT_TIMEOUT_S = 120
MAX_FREEZE_S = 550
MEDIAN_TOKENS = 200
ROUTINGS = ("round robin", "least load", "random", "prompt")


class Freeze(NamedTuple):
    """A time in which a replica answers nothing. Its requests then `resume`, or `fail`."""

    replica: int
    start_s: float
    end_s: float
    ending: str = "fail"


@dataclass(frozen=True)
class Backend:
    """`slowdown` is what a full batch adds to a reply's time, as a share of that time."""

    seed: int = 0
    replicas: int = 4
    slots: int = 64
    routing: str = "round robin"
    median_s: float = 4
    sigma: float = 0.4
    slowdown: float = 0
    proxy_s: float | None = None
    cancels: bool = True
    requests_per_s: float | None = None
    min_token_limit: int = 0
    freezes: tuple = ()
    settings: dict = field(default_factory=dict)


class GeneratedJudge(SimulatedJudge):
    """Serves a `Backend`. The replies to the numbers in `endless` end only at a token limit."""

    call_size = 32

    def __init__(self, backend, endless=()):
        super().__init__(seed=backend.seed)
        self.backend = backend
        self.lengths = [self.random.lognormvariate(0, backend.sigma) for _ in range(N_SAMPLES)]
        for i in endless:
            self.lengths[i] = math.inf
        self.queues = [asyncio.Semaphore(backend.slots) for _ in range(backend.replicas)]
        self.loads = [0] * backend.replicas
        self.turns = itertools.count()
        if backend.requests_per_s:
            self.reject = RateLimit(backend.requests_per_s, rejection(429))

    def score_step(self, **settings):
        return self.score(N_SAMPLES, **self.backend.settings, **settings)

    def route(self, key):
        n = self.backend.replicas
        if self.backend.routing == "random":
            return self.random.randrange(n)
        if self.backend.routing == "prompt":
            return zlib.crc32(str(key).encode()) % n
        turn = next(self.turns)
        if self.backend.routing == "round robin":
            return turn % n
        return min(range(n), key=lambda k: (self.loads[k], (k - turn) % n))

    def compute_seconds(self, length, replica):
        fullness = min(1, self.loads[replica] / self.backend.slots)
        return length * self.backend.median_s * (1 + self.backend.slowdown * fullness)

    async def post(self, request):
        i = read_number(request)
        limit = request.get("max_completion_tokens") or request.get("max_tokens", math.inf)
        await asyncio.sleep(NETWORK_S)
        if limit < self.backend.min_token_limit:
            return rejection(400, "max_tokens is too low.")
        if response := self.reject(self, i):
            return response

        replica = self.route(request["messages"] if i < 0 else i // 8)
        self.loads[replica] += 1
        self.peak = max(self.peak, sum(self.loads))
        work = self.generate(i, limit, replica)
        try:
            async with asyncio.timeout(self.backend.proxy_s):
                return await (work if self.backend.cancels else asyncio.shield(work))
        except TimeoutError:
            self.n_rejected += 1
            return rejection(504)
        finally:
            self.loads[replica] -= 1

    async def generate(self, i, limit, replica):
        wanted = 3 if i < 0 else MEDIAN_TOKENS * self.lengths[i]
        n_tokens = min(wanted, limit)
        arrived_s = self.now
        freezes = [each for each in self.backend.freezes if each.replica == replica]
        async with self.queues[replica]:
            if self.has_restarted(freezes, arrived_s):
                return rejection(502)
            await asyncio.sleep(self.compute_seconds(n_tokens / MEDIAN_TOKENS, replica))
            for freeze in freezes:
                if freeze.start_s <= self.now < freeze.end_s:
                    await asyncio.sleep(freeze.end_s - self.now + NETWORK_S)
        if self.has_restarted(freezes, arrived_s):
            return rejection(502)
        if n_tokens < wanted:  # The wrong grade shows if a probe's reply is taken for a verdict.
            return reply(f"Score: {grade(i + 1)}", "length", n_tokens)
        return reply(f"Score: {grade(i)}", n_tokens=round(n_tokens))

    def has_restarted(self, freezes, since_s):
        return any(one.ending == "fail" and since_s < one.end_s <= self.now for one in freezes)


def time_healthy_step(backend):
    """Return the seconds of the slowest request and of the step, at the first concurrency."""
    server = GeneratedJudge(backend)
    free_at = [[0] * backend.slots for _ in range(backend.replicas)]
    in_flight = []
    now = slowest_s = 0
    for i, length in enumerate(server.lengths):
        if len(in_flight) == FIRST_CONCURRENCY:
            now, replica = heapq.heappop(in_flight)
            server.loads[replica] -= 1
        replica = server.route(i // 8)
        server.loads[replica] += 1
        end = max(now, free_at[replica][0]) + server.compute_seconds(length, replica)
        heapq.heapreplace(free_at[replica], end)
        heapq.heappush(in_flight, (end, replica))
        slowest_s = max(slowest_s, end - now)
    return slowest_s, now


def draw_backend(seed):
    draw = random.Random(f"backend {seed}")
    timeout = draw.choice([{}, {}, {"timeout_s": 30}, {"timeout_s": 60}])
    backend = Backend(
        seed=seed,
        replicas=draw.choice([1, 2, 4, 8]),
        slots=draw.choice([2, 4, 8, 16, 32, 64]),
        routing=draw.choice(ROUTINGS),
        median_s=1,
        sigma=draw.uniform(0.1, 0.7),
        slowdown=draw.choice([0, 1]),
        proxy_s=draw.choice([None, 30, 60, 300]),
        cancels=draw.random() < 0.5,
        min_token_limit=draw.choice([0, 0, 0, 1024]),
        settings=timeout | draw.choice([{}, {"options": {"max_tokens": 8192}}]),
    )

    slowest_s, step_s = time_healthy_step(backend)
    limit_s = min(timeout.get("timeout_s", DEFAULT_TIMEOUT_S), backend.proxy_s or math.inf)
    median_s = draw.uniform(0.1, 0.9) * limit_s / slowest_s
    step_s *= median_s
    rate = draw.uniform(0.5, 3) * N_SAMPLES / step_s if draw.random() < 0.25 else None

    freezes = []
    end_s = 0
    n_freezes = draw.choice([0, 1, 1, 2])
    for _ in range(n_freezes):
        start_s = end_s + draw.uniform(0, step_s / 2)
        end_s = start_s + draw.uniform(10, MAX_FREEZE_S / n_freezes)
        ending = draw.choice(["resume", "fail"])
        freezes.append(Freeze(draw.randrange(backend.replicas), start_s, end_s, ending))
    return replace(backend, median_s=median_s, requests_per_s=rate, freezes=tuple(freezes))
