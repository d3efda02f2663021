"""Compatible-API benchmark (`bench dialects`): the cost of other servers' request formats.

The service also accepts the HTTP formats of servers such as vLLM. This benchmark measures how much
of a request's time goes into parsing it and rendering the response. Requests go one at a time to a
service with one fake H200 that sleeps as long as an 8B model would compute. Every round has new
texts. Parsing covers everything from the body's bytes to the conversations, including JSON.
Rendering covers everything from the scores to the response's bytes. Both are timed in this process,
on the same bodies.

The share is that of parsing and rendering in the request's latency. Items have 501 tokens on
average.
"""

from __future__ import annotations

import http.client
import json
import re
import statistics
import struct
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from pydantic_core import to_json
from starlette.datastructures import Headers

from cluster.config import ClusterConfig, EngineConfig, HttpConfig, ReplicaConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.service import service
from cluster.launch.serve.local_cluster import free_port
from cluster.serving.http.dialects import endpoint as dialect
from cluster.serving.http.dialects.table import map_endpoints, select_endpoint
from cluster.serving.http.dialects.triton_tensors import HEADER_LENGTH
from cluster.types import Score

REPEATS = 20
"""The number of times that each request is parsed and its response rendered, for timing."""
SCORE = Score(1.5, 500, 1, False, 0.25, 0.5, "model", "revision", "invariant")


def bench_dialects(rounds: int = 5, log: Callable[[str], None] = print) -> dict[str, Any]:
    """Measure the median milliseconds of parsing, rendering and the complete request.

    Returns:
        A JSON-serializable dict with one row per entry of `REQUESTS`.

    Raises:
        RuntimeError: If a response's status is not 200.
    """
    engine = EngineConfig(model="tiny", device="cpu", token_budget=16384)
    config = ClusterConfig(engine=engine, replica=ReplicaConfig(backend="sleep"))
    encoder = ChatEncoder.load(engine)
    rng = np.random.default_rng(0)
    port = free_port()
    timings: dict[str, list[tuple[float, float, float]]] = {each.name: [] for each in REQUESTS}
    n_tokens: list[int] = []
    with service(config, {"ray_actor_options": {"num_cpus": 0}}, http_port=port):
        for turn in range(rounds + 1):  # Round 0 is a warm-up.
            log(f"Round {turn}/{rounds}" if turn else "Warming up")
            for each in REQUESTS:
                texts = _generate_texts(encoder, each.n_items, rng)
                content = each.content(texts)
                request_s = _time_request(port, each.path, content)
                parse_s, render_s = _time_parse_and_render(each, content)
                if turn:
                    timings[each.name].append((parse_s, render_s, request_s))
                    n_tokens += [encoder.encode(text).n_tokens for text in texts]
    return {
        "bench": "dialects",
        "machine": describe_machine(torch.device("cpu")),
        "tokens_per_item": statistics.mean(n_tokens),
        "rows": [_summarize(each, timings[each.name]) for each in REQUESTS],
    }


def _summarize(
    request: DialectRequest, rounds: Sequence[tuple[float, float, float]]
) -> dict[str, Any]:
    parse_s, render_s, request_s = (statistics.median(each) for each in zip(*rounds, strict=True))
    return {
        "name": request.name,
        "path": request.path,
        "items": request.n_items,
        "parse_ms": 1e3 * parse_s,
        "render_ms": 1e3 * render_s,
        "request_ms": 1e3 * request_s,
        "share": statistics.median((parse + render) / whole for parse, render, whole in rounds),
    }


def _time_request(port: int, path: str, content: Content) -> float:
    connection = http.client.HTTPConnection("127.0.0.1", port)
    headers = {"Content-Type": "application/json", **content.headers}
    started = time.perf_counter()
    connection.request("POST", path, content.body, headers)
    response = connection.getresponse()
    body = response.read()
    elapsed_s = time.perf_counter() - started
    connection.close()
    if response.status != 200:
        raise RuntimeError(f"POST {path} returned status {response.status}: {body[:200]!r}")
    return elapsed_s


def _time_parse_and_render(request: DialectRequest, content: Content) -> tuple[float, float]:
    """Return the median seconds to parse the HTTP request body and to serialize its response."""
    endpoints = map_endpoints(HttpConfig().dialects)[request.path]
    headers = Headers(dict(content.headers))
    rewarded = dialect.RequestRewards(
        [SCORE.reward] * request.n_items, [SCORE] * request.n_items, SCORE.model, "id", 0
    )
    parsing = []
    rendering = []
    for _ in range(REPEATS):
        started = time.perf_counter()
        body = endpoints[0].decode(content.body, headers)
        endpoint = select_endpoint(endpoints, body)
        assert endpoint is not None, "no compatible API accepts the benchmark's request body"
        parsed = endpoint.parse(body)
        n_items = len(list(parsed.conversations_N))
        middle = time.perf_counter()
        rendered = endpoint.render(parsed, rewarded)
        if not isinstance(rendered, dialect.Content):
            to_json(rendered)
        rendering.append(time.perf_counter() - middle)
        parsing.append(middle - started)
        assert n_items == request.n_items
    return statistics.median(parsing), statistics.median(rendering)


# Each API is sent 64 templated texts of 500 tokens, in the format that its client uses.

N_ITEMS = 64
N_TOKENS = 500
WORDS = (
    *("the", "answer", "is", "that", "one", "more", "number", "in", "every", "good", "story", "of"),
    *("people", "who", "had", "been", "there", "before", "and", "would", "say", "what", "they"),
    *("know", "about", "water,", "light,", "trees", "other", "small", "things", "at", "night."),
)


@dataclass(frozen=True, slots=True)
class Content:
    """The body and headers of an HTTP request."""

    body: bytes
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class DialectRequest:
    """A request to benchmark, in the HTTP format of a compatible API such as vLLM's.

    Attributes:
        content: Builds the body and headers from `n_items` texts.
    """

    name: str
    path: str
    content: Callable[[Sequence[str]], Content]
    n_items: int = N_ITEMS


def _generate_texts(encoder: ChatEncoder, n: int, rng: np.random.Generator) -> list[str]:
    """Generate `n` different texts in the Llama-3 template, each of about `N_TOKENS` tokens."""
    probe = _apply_template(rng.choice(WORDS, N_TOKENS))
    n_words = N_TOKENS * N_TOKENS // encoder.encode(probe).n_tokens
    return [_apply_template(rng.choice(WORDS, n_words)) for _ in range(n)]


def _apply_template(words: np.ndarray[Any, Any]) -> str:
    middle = len(words) // 2
    turns = (("user", words[:middle]), ("assistant", words[middle:]))
    return "<|begin_of_text|>" + "".join(
        f"<|start_header_id|>{role}<|end_header_id|>\n\n{' '.join(turn_words)}<|eot_id|>"
        for role, turn_words in turns
    )


def _as_json(make: Callable[[Sequence[str]], Any]) -> Callable[[Sequence[str]], Content]:
    """Turn a function that builds a JSON value from texts into one that builds a request body."""
    return lambda texts: Content(json.dumps(make(texts)).encode())


def _build_openrlhf_body(texts: Sequence[str]) -> Any:
    """Build the request body that OpenRLHF sends for `texts`."""
    prompts = [text[: text.rindex("\n\n") + 2] for text in texts]
    return {"query": list(texts), "prompts": prompts, "labels": [None] * len(texts)}


def _strip_special_tokens(text: str) -> str:
    """Remove the template's special tokens from a text."""
    return re.sub(r"<\|\w+\|>", "", text)


def _make_ids(text: str) -> list[int]:
    """Convert the first `N_TOKENS` characters to token ids that are valid in any vocabulary."""
    return [ord(char) % 64 for char in text[:N_TOKENS]]


def _encode_binary_sentences(texts: Sequence[str]) -> Content:
    """Encode texts as a binary string tensor, as PyTriton's client does."""
    data = b"".join(struct.pack("<I", len(t.encode())) + t.encode() for t in texts)
    tensor = {
        "name": "sentences",
        "shape": [len(texts), 1],
        "datatype": "BYTES",
        "parameters": {"binary_data_size": len(data)},
    }
    output = {"name": "rewards", "parameters": {"binary_data": True}}
    head = json.dumps({"inputs": [tensor], "outputs": [output]}).encode()
    return Content(head + data, {HEADER_LENGTH: str(len(head))})


REQUESTS = (
    DialectRequest("OpenRLHF", "/get_reward", _as_json(_build_openrlhf_body)),
    DialectRequest("OpenRLHF, one sample", "/get_reward", _as_json(_build_openrlhf_body), 1),
    DialectRequest(
        "slime, one sample",
        "/get_reward",
        _as_json(
            lambda texts: {
                "prompt": "Go on.",
                "response": _strip_special_tokens(texts[0]),
                "label": None,
            }
        ),
        1,
    ),
    DialectRequest("LLaMA-Factory", "/get_reward", _as_json(lambda texts: {"messages": texts})),
    DialectRequest("vLLM", "/classify", _as_json(lambda texts: {"model": "m", "input": texts})),
    DialectRequest(
        "vLLM, ids",
        "/classify",
        _as_json(lambda texts: {"input": [_make_ids(text) for text in texts]}),
    ),
    DialectRequest("SGLang", "/classify", _as_json(lambda texts: {"text": texts})),
    DialectRequest(
        "SGLang, embeddings", "/v1/embeddings", _as_json(lambda texts: {"input": texts})
    ),
    DialectRequest(
        "text-embeddings-inference",
        "/predict",
        _as_json(lambda texts: {"inputs": [[text] for text in texts], "raw_scores": True}),
    ),
    DialectRequest("infinity", "/infinity/classify", _as_json(lambda texts: {"input": texts})),
    DialectRequest("Triton, binary", "/v2/models/reward_model/infer", _encode_binary_sentences),
)
