"""Request benchmark (`bench cluster --posts N`): one-sample requests versus grouped requests.

OpenRLHF posts each sample separately when its rollout ends. This benchmark posts similar texts to
`/get_reward` either one sample per request in random order, or all responses to a prompt in one
request, always with N samples in flight. Both variants run against this service and against a
server that works like OpenRLHF's (`openrlhf_server`), which gets fewer texts because it is slow.
These four combinations alternate in every round.

Both servers use the same checkpoint and number of torch threads. Every round has new texts so that
no cached reward is reused.
"""

from __future__ import annotations

import asyncio
import os
import random
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp
import torch
from transformers import AutoTokenizer

from cluster.config import ClusterConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.lab.bench.load import run_all
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.models import Preset
from cluster.lab.bench.openrlhf_server import openrlhf_server
from cluster.lab.bench.service import preset_checkpoint, service
from cluster.launch.serve.local_cluster import free_port
from cluster.types import Encoding, Message

GROUP_SIZE = 16
"""The number of responses to each prompt, which a grouped request sends together."""
BASELINE_REDUCTION = 8
"""The slow OpenRLHF-style baseline server gets this many times fewer texts than the service."""
WORDS = ("the", "a", "of", "to", "in", "model", "answer", "number", "because", "we", "then", "is")
GROUPED = "service, grouped posts"
ONE_BY_ONE = "service, one sample a post"
BASELINE_GROUPED = "OpenRLHF's loop, grouped posts"
BASELINE_ONE_BY_ONE = "OpenRLHF's loop, one sample a post"


@dataclass(frozen=True, slots=True)
class PostCandidate:
    """One combination of server and request size to measure.

    Attributes:
        size: The number of samples per request.
        reduction: The factor by which a slow server gets fewer texts, so that measuring it does not
            take too long.
    """

    name: str
    url: str
    size: int
    reduction: int = 1


@dataclass(frozen=True, slots=True)
class Group:
    """The templated texts of the responses to one prompt, and their total token count."""

    texts: list[str]
    n_tokens: int


def bench_posts(
    preset: Preset, in_flight: int, rounds: int, log: Callable[[str], None] = print
) -> dict[str, Any]:
    """Measure tokens/s with one sample per request, and with a prompt's responses in one request.

    Both are measured on this service and on an OpenRLHF-style server. Each round's rates are also
    reported relative to this service with grouped requests.

    Args:
        in_flight: The number of samples in flight at a time.

    Returns:
        The measurements, as a JSON-serializable dict.
    """
    with preset_checkpoint(preset) as (config, threads):
        encoder = ChatEncoder.load(config)
        tokenizer = AutoTokenizer.from_pretrained(config.model)
        port = free_port()
        options = {"ray_actor_options": {"num_cpus": threads}}
        service_url = f"http://127.0.0.1:{port}"
        with (
            service(ClusterConfig(engine=config), options, http_port=port),
            openrlhf_server(config.model, threads) as baseline_url,
        ):
            candidates = [
                PostCandidate(GROUPED, service_url, GROUP_SIZE),
                PostCandidate(ONE_BY_ONE, service_url, 1),
                PostCandidate(BASELINE_GROUPED, baseline_url, GROUP_SIZE, BASELINE_REDUCTION),
                PostCandidate(BASELINE_ONE_BY_ONE, baseline_url, 1, BASELINE_REDUCTION),
            ]
            for candidate in candidates:
                measure_throughput(
                    candidate,
                    [make_group(tokenizer, encoder, f"warm-up {candidate.name}")],
                    in_flight,
                )
            rates: dict[str, list[float]] = {candidate.name: [] for candidate in candidates}
            for turn in range(1, rounds + 1):
                for candidate in candidates:
                    n_groups = max(1, 2 * in_flight // GROUP_SIZE // candidate.reduction)
                    groups = [
                        make_group(tokenizer, encoder, f"{turn} {candidate.name} {i}")
                        for i in range(n_groups)
                    ]
                    rate = measure_throughput(candidate, groups, in_flight)
                    log(f"Round {turn}/{rounds}: {candidate.name}: {rate:,.0f} tokens/s")
                    rates[candidate.name].append(rate)
    return {
        "bench": "posts",
        "preset": preset,
        "under_way": in_flight,
        "machine": describe_machine(torch.device("cpu")),
        "load_average": os.getloadavg()[0],
        "tokens_per_s": {name: statistics.median(each) for name, each in rates.items()},
        "ratios_of_rounds": {
            name: [rate / base for rate, base in zip(each, rates[GROUPED], strict=True)]
            for name, each in rates.items()
        },
    }


def make_group(tokenizer: Any, encoder: ChatEncoder, seed: str) -> Group:
    """Generate a random prompt (100 to 400 words) and its responses (30 to 120 words each).

    Each conversation is rendered with the chat template, which is how OpenRLHF sends it. Equal
    seeds give equal texts.
    """
    rng = random.Random(seed)
    prompt: list[Message] = [Message(role="user", content=_sample_words(rng, 100, 400))]
    chats = [
        [*prompt, Message(role="assistant", content=_sample_words(rng, 30, 120))]
        for _ in range(GROUP_SIZE)
    ]
    rendered: list[str] = tokenizer.apply_chat_template(chats, tokenize=False)
    encoded = [one for one in encoder.encode_all(rendered) if isinstance(one, Encoding)]
    assert len(encoded) == GROUP_SIZE, "every generated text must be encodable"
    return Group(rendered, sum(one.n_tokens for one in encoded))


def measure_throughput(candidate: PostCandidate, groups: Sequence[Group], in_flight: int) -> float:
    """Return the tokens/s over all texts of `groups`, with `in_flight` samples at a time."""
    if candidate.size == 1:
        posts = [[text] for group in groups for text in group.texts]
        random.Random(0).shuffle(posts)
    else:
        posts = [group.texts for group in groups]
    started = time.perf_counter()
    asyncio.run(_post_all(candidate.url, posts, max(1, in_flight // candidate.size)))
    return sum(group.n_tokens for group in groups) / (time.perf_counter() - started)


async def _post_all(url: str, posts: Sequence[list[str]], in_flight: int) -> None:
    """Send all `posts`, and check that each response has one reward per text."""
    connections = aiohttp.TCPConnector(limit=in_flight)
    no_timeout = aiohttp.ClientTimeout(total=None)
    async with aiohttp.ClientSession(url, connector=connections, timeout=no_timeout) as session:

        async def post(query: list[str]) -> None:
            blank = [""] * len(query)
            body = {"query": query, "prompts": blank, "labels": blank}
            async with session.post("/get_reward", json=body) as response:
                response.raise_for_status()
                rewards = (await response.json())["rewards"]
            assert len(rewards) == len(query), "expected one reward per text"

        await run_all(map(post, posts), in_flight)


def _sample_words(rng: random.Random, least: int, most: int) -> str:
    return " ".join(rng.choice(WORDS) for _ in range(rng.randint(least, most)))
