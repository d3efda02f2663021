"""Limits of a request: its body's size, time and neighbours; concurrent requests; their tokens."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from cluster.config import HttpConfig
from cluster.serving.http.limits import RequestLimit

BODY = b'{"conversations": [{"ids": [1, 2, 3, 4]}]}'
FULL = {"max_body_bytes": len(BODY)}
UPLOADS = {  # settings, and of each upload: the second of its start, that of its end, its status
    "in time or not": ({"body_timeout_s": 5.0}, [(0, 4, 200), (0, 6, 408)]),
    "one too many ends the oldest": ({}, [(0, 9, 408), (1, 9, 200), (2, 9, 200)]),
    "a quick one takes no place": ({}, [(0, 9, 200), (1, 9, 200), (3, 3.5, 200)]),
    "one that ended leaves its place": ({}, [(0, 9, 200), (1, 3, 200), (4, 6, 200)]),
    "32 full bodies at most": (
        FULL,
        [(0, 0.5, 200)] * 32 + [(0.1, 0.1, 429)] + [(1, 1.5, 200)] * 32,
    ),
    "one given up holds no bytes": (FULL, [(0, 999, 408)] * 32 + [(1000, 1000, 200)]),
    "one too long holds no bytes": ({"max_body_bytes": len(BODY) - 1}, [(0, 0, 413)] * 64),
}


@pytest.mark.parametrize(("settings", "uploads"), UPLOADS.values(), ids=UPLOADS)
async def test_unfinished_uploads_are_bounded(virtual_time, http_app, settings, uploads):
    async def body(seconds):
        yield BODY[:30]
        yield BODY[30:]
        await asyncio.sleep(seconds)

    async def upload(start, end):
        await asyncio.sleep(start)
        return start, end, (await client.post("/v1/score", content=body(end - start))).status_code

    transport = httpx.ASGITransport(http_app(max_slow_bodies=2, **settings))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        assert await asyncio.gather(*(upload(start, end) for start, end, _ in uploads)) == uploads


@pytest.mark.parametrize(
    ("headers", "status", "why"),
    [
        ({"Content-Encoding": "identity"}, 200, "reward"),
        ({"Content-Encoding": "gzip"}, 400, "`Content-Encoding` 'gzip'"),
        ({"Content-Length": str(len(BODY) + 1)}, 413, "http.max_body_bytes"),
    ],
)
def test_a_body_that_may_be_too_large_is_refused_by_its_headers(connect, headers, status, why):
    answer = connect(**FULL).post("/v1/score", content=BODY, headers=headers)
    assert answer.status_code == status
    assert why in answer.text


def test_requests_are_accepted_by_number_and_tokens_and_none_while_the_service_drains(connect):
    limit = RequestLimit(HttpConfig(max_requests=2, max_tokens_per_request=10))
    client = connect(limit=limit)

    def statuses():
        answers = [client.post(path, content=BODY) for path in ("/v1/score", "/v1/tokenize")]
        answers += [client.post("/classify", json={"input": [1, 2, 3, 4]}), client.get("/readyz")]
        return [answer.status_code for answer in answers]

    with limit.admit(1), limit.admit(1):
        assert statuses() == [429, 429, 429, 200]
    with limit.admit(7):
        assert statuses() == [429, 429, 429, 200]
    with limit.admit(6):
        assert statuses() == [200] * 4
    limit.draining = True
    assert statuses() == [503] * 4


@pytest.mark.parametrize(("allowed", "status"), [(6, 200), (5, 413)])
def test_tokens_that_are_only_shown_are_limited_as_well(client, scorer, allowed, status):
    scorer.max_shown_tokens, body = allowed, {"conversations": [{"ids": [1, 2]}] * 3}
    assert client.post("/v1/tokenize", json=body).status_code == status


@pytest.mark.slow
def test_the_memory_of_a_request_is_bounded_whatever_it_asks_for():
    program, mib = [sys.executable, "-m", "support.memory"], 2**20
    lines = subprocess.check_output(program, cwd=Path(__file__).parents[2], text=True).splitlines()
    found = [json.loads(line) for line in lines if line.startswith("{")]
    measured = {each["kind"]: each for each in found}
    chats = measured.pop("chats")
    assert {each["status"] for each in measured.values()} == {413}
    assert max(each["grown_bytes"] for each in measured.values()) < 256 * mib
    assert measured["long prompt, 4000 responses"]["grown_bytes"] < 16 * mib
    assert chats["status"] == 200
    assert chats["grown_bytes"] < 32 * chats["body_bytes"]
