"""A client for many concurrent requests to an OpenAI-compatible chat completions route."""

from __future__ import annotations

import asyncio
import json
import resource
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import combinations
from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp
import httpx
import psutil

from cluster.errors import ConfigError, InvalidInput, NotReady
from cluster.offline.runs import Say
from cluster.proxies import is_this_machine
from cluster.rlhf.config import GenerationConfig

RETRYABLE_STATUSES = (408, 409, 425, 429, 500, 502, 503, 504)
"""HTTP statuses after which the same request may succeed."""
REJECTED_STATUSES = (400, 413, 422)
"""HTTP statuses that reject only one request, for example because its prompt is too long."""
FAILED_REASONS = ("abort", "error")
"""Values of `finish_reason` with which vLLM and SGLang return a part of a response."""
SPARE_FILES = 64
"""Number of file descriptors that the connections leave to the rest of the process."""
TICK_S = 0.5

Body = Mapping[str, Any]
Post = Callable[[Body], Awaitable[tuple[int, str]]]
"""Sends one request, and returns the HTTP status and the text of the response."""


@dataclass(frozen=True, slots=True)
class Completion:
    """A server's response.

    Attributes:
        model: The name that the server reports, or "" if it reports none.
        reasoning: What a reasoning parser of the server has removed from `text`.
    """

    text: str
    finish_reason: str | None
    model: str
    reasoning: str

    @property
    def is_aborted(self) -> bool:
        return self.finish_reason in FAILED_REASONS


OnResult = Callable[[int, Completion | InvalidInput], object]


class CompletionClient:
    """Sends requests to the server at `url`, and retries those that fail temporarily.

    Attributes:
        extra_fields: Nonstandard fields for every request. One that the server rejects is removed.
    """

    def __init__(
        self, url: str, config: GenerationConfig, first_delay_s: float, extra_fields: Body, say: Say
    ) -> None:
        self._url = url
        self._config = config
        self._first_delay_s = first_delay_s
        self._say = say
        self.extra_fields = extra_fields
        self._has_succeeded = False

    def complete_all(
        self,
        requests: Iterator[tuple[int, Body]],
        on_result: OnResult,
        on_tick: Callable[[], object],
    ) -> None:
        """Send numbered requests, and pass on each response or rejection as it arrives.

        The event loop has its own thread, because the caller's may already run one, as in a
        notebook. `on_result` is called there, before the next request takes the free connection.
        `on_tick` is called in the caller's thread, periodically and at the end.

        Raises:
            ConfigError: If the server would reject any request.
            NotReady: If the last attempt at a request failed too.
        """
        n_connections = _reserve_connections(self._config.concurrency, self._say)
        loop = asyncio.new_event_loop()
        task = loop.create_task(self._send_all(requests, on_result, n_connections))
        try:
            with ThreadPoolExecutor(1) as thread:
                running = thread.submit(loop.run_until_complete, task)
                try:
                    while wait([running], TICK_S).not_done:
                        on_tick()
                finally:
                    loop.call_soon_threadsafe(task.cancel)
        finally:
            loop.close()
        running.result()
        on_tick()

    async def _send_all(
        self, requests: Iterator[tuple[int, Body]], on_result: OnResult, n_connections: int
    ) -> None:
        async def send_remaining() -> None:
            for index, body in requests:
                on_result(index, await self._complete(post, body))

        async with self._connect() as post:
            try:
                async with asyncio.TaskGroup() as senders:
                    for _ in range(n_connections):
                        senders.create_task(send_remaining())
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from None

    async def _complete(self, post: Post, body: Body) -> Completion | InvalidInput:
        why = ""
        for attempt in range(self._config.retries + 1):
            if attempt:
                await asyncio.sleep(self._first_delay_s * 2 ** (attempt - 1))
            try:
                status, text = await self._post_accepted_fields(post, body)
            except (aiohttp.ClientError, httpx.HTTPError, OSError) as error:
                why = f"{type(error).__name__}: {error}"
                continue
            why = f"HTTP {status}: {text[:300]}"
            if status in RETRYABLE_STATUSES:
                continue
            if _is_success(status):
                self._has_succeeded = True
                completion = self._parse(text)
                if completion.is_aborted and attempt < self._config.retries:
                    continue
                return completion
            rejection = (
                f"the generation server at {self._url} rejected a request for model "
                f"{body['model']!r} with {why}"
            )
            if status not in REJECTED_STATUSES:
                raise ConfigError(rejection)
            prompt = str(body["messages"][-1]["content"])
            return InvalidInput(f"{rejection} (prompt: {prompt!r:.80})")
        raise NotReady(
            f"a request to the generation server at {self._url} failed after "
            f"{self._config.retries} retries: {why}; check the server, then rerun the command to "
            "resume"
        )

    async def _post_accepted_fields(self, post: Post, body: Body) -> tuple[int, str]:
        """Request a completion with as many of the nonstandard fields as the server accepts."""
        fields = self.extra_fields
        were_accepted = self._has_succeeded
        status, text = await post({**body, **fields})
        if status not in REJECTED_STATUSES:
            return status, text
        if were_accepted and not any(name in text for name in fields):
            return status, text
        # An error may quote the whole request, or name only the first unknown field, or none.
        suspects = sorted(fields, key=lambda name: name not in text)
        for n_dropped in range(1, len(fields) + 1):
            for dropped in combinations(suspects, n_dropped):
                kept = {name: value for name, value in fields.items() if name not in dropped}
                status, text = await post({**body, **kept})
                if _is_success(status):
                    self.extra_fields = kept
                if status not in REJECTED_STATUSES:
                    return status, text
        return status, text

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Post]:
        """Connect with aiohttp, which is much faster, or leave a proxy to httpx's rules."""
        url = f"{self._url}/chat/completions"
        timeout_s = self._config.timeout_s

        async def post_with_httpx(body: Body) -> tuple[int, str]:
            response = await client.post(url, json=body)
            return response.status_code, response.text

        async def post_with_aiohttp(body: Body) -> tuple[int, str]:
            async with session.post(url, json=body, allow_redirects=False) as reply:
                content = await reply.read()
            return reply.status, content.decode(errors="replace")

        if _may_need_proxy(url):
            limits = httpx.Limits(max_connections=None)
            async with httpx.AsyncClient(timeout=timeout_s, limits=limits) as client:
                yield post_with_httpx
            return
        # The context trusts the same certificates as the requests that httpx sends to this server.
        tls = httpx.create_ssl_context() if url.startswith("https") else True
        connector = aiohttp.TCPConnector(limit=0, ssl=tls)
        # As with httpx, a server can keep a slow response alive by sending white space.
        timeout = aiohttp.ClientTimeout(connect=timeout_s, sock_read=timeout_s)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
            yield post_with_aiohttp

    def _parse(self, text: str) -> Completion:
        with suppress(ValueError, LookupError, TypeError, AttributeError):
            response = json.loads(text)
            choice = response["choices"][0]
            message = choice["message"]
            content = str(message["content"] or "")
            reasoning = str(message.get("reasoning_content") or message.get("reasoning") or "")
            model = str(response.get("model") or "")
            return Completion(content, choice["finish_reason"], model, reasoning)
        raise ConfigError(
            f"the generation server at {self._url} returned no chat completion: {text!r:.300}; "
            "check that the server implements OpenAI's chat completions API"
        )


def _is_success(status: int) -> bool:
    return 200 <= status < 300


def _may_need_proxy(url: str) -> bool:
    """Return whether the environment names a proxy from which `url` is not clearly exempt."""
    parts = urlsplit(url)
    proxies = getproxies()
    if parts.scheme not in proxies and "all" not in proxies:
        return False
    return not (is_this_machine(parts.hostname or "") or proxy_bypass(parts.netloc))


def _reserve_connections(wanted: int, say: Say) -> int:
    """Raise the soft limit on open files for `wanted` connections, and return how many fit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    other = psutil.Process().num_fds() + SPARE_FILES
    if soft == resource.RLIM_INFINITY or other + wanted <= soft:
        return wanted
    limit = other + wanted if hard == resource.RLIM_INFINITY else min(other + wanted, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    possible = max(1, limit - other)
    if possible < wanted:
        say(
            f"WARNING: The hard limit of {hard} open files allows only {possible} requests in "
            f"flight, but `generation.concurrency` is {wanted}. Raise the limit (`ulimit -Hn`)."
        )
    return possible
