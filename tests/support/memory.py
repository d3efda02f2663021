"""Measures how much one request of each kind increases the peak memory of a process.

    python -m support.memory    prints {"kind", "status", "body_bytes", "grown_bytes"} per kind

Each kind runs in a separate process, forked after everything is loaded. The HTTP app and the
encoder are real, and a pure function replaces the batcher.
"""

import asyncio
import json
import os
import resource

import httpx
from support.http import INFO, score_of

from cluster.config import EngineConfig, HttpConfig
from cluster.serving.http.app import build_http_app
from cluster.serving.protocol import ServedModel
from cluster.serving.scoring.model_scorer import ConversationScorer
from cluster.types import EncodedBatch

WORDS = "the quick brown fox jumps over the lazy dog again "
PIECE = 65536


def ranking(prompt, n, response=""):
    return "/v1/rank", {"prompt": prompt, "responses": [f"r{i}{response}" for i in range(n)]}


def most_chats_allowed():
    chats = [{"prompt": f"{i} {WORDS * 20}", "response": WORDS * 18} for i in range(4096)]
    return "/v1/score", {"conversations": chats}


KINDS = {
    # A body of half a megabyte that expands to 500 million tokens.
    "long prompt, 4000 responses": lambda: ranking(WORDS * 10_000, 4000),
    # The worst case: the most tokens that are encoded before the limit is detected.
    "prompt, 4000 long responses": lambda: ranking(WORDS * 80, 4000, f" {WORDS * 20}"),
    "one text as long as a body may be": lambda: ranking(WORDS * 160_000, 1),
    "many messages": lambda: ranking([{"role": "user", "content": ""}] * 150_000, 1000),
    "chats": most_chats_allowed,
}


class BatcherClient:
    """Builds the batch that would be sent to the batcher, and returns fake scores."""

    app = "app"

    async def fetch_served(self, deadline):
        return ServedModel(INFO, EngineConfig(model="tiny"))

    def waits_for(self, options):
        return True

    async def iter_results(self, encodings, *rest):
        batch = EncodedBatch.from_encodings(list(encodings.values()))
        await asyncio.sleep(0.01)  # lets other windows be in flight
        del batch
        for i, encoding in encodings.items():
            yield i, score_of(encoding)


class Scorer:
    """Calls `ConversationScorer` as the Ingress does."""

    plan_id = ""

    def __init__(self, config):
        self._scorer = ConversationScorer(BatcherClient(), config.max_tokens_per_request)

    async def score(self, conversations, options):
        async def at_once():
            yield dict(enumerate(conversations))

        return await self._scorer.score(len(conversations), at_once(), options)


async def measured(app, path, body):
    async def pieces():
        for start in range(0, len(body), PIECE):
            yield body[start : start + PIECE]

    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        response = await client.post(f"http://localhost{path}", content=pieces())
    grown = 1024 * (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)
    return {"status": response.status_code, "body_bytes": len(body), "grown_bytes": grown}


if __name__ == "__main__":
    app = build_http_app(Scorer(HttpConfig()), HttpConfig(open_to_network=True))
    asyncio.run(measured(app, "/v1/rank", b'{"prompt": "a", "responses": ["b"]}'))  # warm-up
    for kind, request in KINDS.items():
        if (child := os.fork()) == 0:
            path, body = request()
            body = json.dumps(body).encode()
            print(json.dumps({"kind": kind} | asyncio.run(measured(app, path, body))), flush=True)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
