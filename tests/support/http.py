"""A fake scoring backend for the HTTP routes, with predictable rewards, and a client."""

import asyncio
import time
from dataclasses import replace
from unittest.mock import AsyncMock

from support.model_info import model_info

from cluster import AsyncHttpClient, Encoding, Score
from cluster.data.results import valid_items, with_errors
from cluster.data.turns import EncodedTurns, encode_samples
from cluster.errors import NotReady
from cluster.serving.http.service import tokenize_conversations
from cluster.serving.replica.backends import fake_reward
from cluster.serving.status.snapshots import Snapshot
from cluster.serving.telemetry.metrics import Totals

INFO = model_info(model="fake", architecture="none")


class FakeScorer:
    """A scorer with a real encoder, whose reward is a pure function of the token ids.

    It also implements status and sleep mode.

    Attributes:
        fail: An error to raise.
        instead: Results to return in place of the scores.
        by: The adapter of each call.
    """

    fail = instead = plan = None
    plan_id = ""
    serving = True
    sleep_level = 0
    wake_s = 0.0
    max_shown_tokens = 2**20

    def __init__(self, encoder):
        self.encoder = encoder
        self.adapters = []
        self.groups = []
        self.options = []
        self.asked = []
        self.by = []
        self.steps = []
        self.rows = []

    async def score(self, conversations, options):
        self.steps.append(options.step)
        self.options.append(options)
        self.rows.append(list(options.fields))
        deadline_s = options.deadline and options.deadline - time.monotonic()
        sent = [getattr(sample, "conversation", sample) for sample in conversations]
        self.asked.append((sent, options.priority, deadline_s))
        self.by.append(options.adapter)
        self.groups.append(list(options.groups))
        if self.fail is not None:
            raise self.fail
        if self.instead is not None:
            has_errors = len(valid_items(conversations)) < len(conversations)
            return with_errors(conversations, self.instead) if has_errors else self.instead
        encoded = encode_samples(self.encoder, valid_items(conversations))
        return with_errors(conversations, [result_of(item) for item in encoded])

    async def score_each(self, conversations, options, emit):
        emit(dict(enumerate(await self.score(conversations, options))))

    async def info(self):
        if not self.serving:
            raise NotReady("no replica")
        return replace(INFO, adapters=dict.fromkeys(self.adapters, "r1"))

    async def fetch_adapter_names(self):
        return set(self.adapters)

    async def samples(self, recording, first, last):
        return getattr(self, "recorded", {}).get((recording, first, last), b"")

    async def reward_plan(self, *, deadline_s):
        return self.plan

    async def function_inputs(self, *, deadline_s):
        return {}

    async def reward_state(self, *, deadline_s):
        return {}

    async def ready(self):
        return self.serving

    async def tokenize(self, conversations, *, deadline_s):
        return tokenize_conversations(self.encoder, conversations, self.max_shown_tokens)

    async def status(self):
        return Snapshot("fake", "RUNNING", "", 0.0, totals=Totals(batches=3))

    async def sleep(self, level, *, deadline_s):
        self.sleep_level = level

    async def wake(self, *, deadline_s):
        await asyncio.sleep(self.wake_s)
        if self.fail is not None:
            raise self.fail
        self.sleep_level = 0

    async def is_sleeping(self):
        return self.sleep_level > 0


class BlockingAsyncClient:
    """An `AsyncHttpClient` that is called like an `HttpClient`."""

    def __init__(self, url, **options):
        if "pause" in options:
            options["pause"] = AsyncMock(side_effect=options["pause"])
        self.options = options | {"url": url}

    def __getattr__(self, method):
        async def call(*args, **kwargs):
            async with AsyncHttpClient(**self.options) as client:
                return await getattr(client, method)(*args, **kwargs)

        return lambda *args, **kwargs: asyncio.run(call(*args, **kwargs))


def result_of(item):
    if isinstance(item, EncodedTurns):
        return item.combine([score_of(encoding) for encoding in item.encodings])
    return score_of(item) if isinstance(item, Encoding) else item


def score_of(encoding):
    score = made_score(fake_reward(encoding.input_ids, INFO.revision))
    shared = ("n_tokens", "n_bos", "truncated", "retemplated")
    return replace(score, **{name: getattr(encoding, name) for name in shared})


def made_score(reward, revision="r1"):
    origin = {"model": "fake", "revision": revision, "numerics": "invariant"}
    return Score(
        reward, n_tokens=3, n_bos=1, truncated=False, queue_s=0.25, forward_s=0.5, **origin
    )
