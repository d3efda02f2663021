"""Recorded requests and responses of the native routes and every dialect, run on the real app.

`exchanges/` has one file per dialect. Besides the request and the response, an exchange can have:

- `scored`: the conversations that must reach the scorer.
- `rewards`: the scorer's results, each a number, a `[number, revision]` pair or an error code.
- `adapters`: the served adapters. `scoring_adapter`: the one that must be used.

In a response, `*` matches any value and the key `...` any further keys. Bodies that are not JSON
are in `content` and `response_content`, with one character per byte.
"""

import json
from pathlib import Path

import numpy as np
import pytest
from pydantic_core import to_jsonable_python
from support.http import made_score

from cluster.config import HttpConfig
from cluster.data.results import valid_items
from cluster.errors import error_of

pytestmark = pytest.mark.thorough

EXCHANGES = [
    pytest.param([] if name == "native" else [name], exchange, id=f"{name}: {exchange['name']}")
    for name in ("native", *HttpConfig().dialects)
    for exchange in json.loads((Path(__file__).parent / f"exchanges/{name}.json").read_text())
]


@pytest.mark.parametrize(("dialects", "exchange"), EXCHANGES)
def test_a_request_gets_the_recorded_response(connect, scorer, dialects, exchange):
    scorer.instead = [make_result(each) for each in exchange.get("rewards", ())]
    scorer.serving = exchange.get("serving", True)
    scorer.adapters = exchange.get("adapters", [])

    response = connect(dialects=dialects, **exchange.get("config", {})).request(
        exchange.get("method", "POST"),
        exchange["path"],
        headers=exchange.get("headers"),
        json=exchange.get("request"),
        content=exchange.get("content", "").encode("latin-1") or None,
    )

    assert response.status_code == exchange.get("status", 200), response.text
    if "response" in exchange:
        assert apply_wildcards(response.json(), exchange["response"]) == exchange["response"]
    else:
        assert response.content == exchange["response_content"].encode("latin-1")
    expected = exchange.get("response_headers", {})
    assert {name: response.headers.get(name) for name in expected} == expected

    scored = [each for conversations, *_ in scorer.asked for each in valid_items(conversations)]
    assert to_jsonable_python(scored, fallback=np.ndarray.tolist) == exchange.get("scored", [])
    assert set(scorer.by) <= {exchange.get("scoring_adapter", "")}
    for _, priority, deadline_s in scorer.asked:
        assert priority == exchange.get("priority", priority)
        assert 0 <= exchange.get("deadline_s", deadline_s) - deadline_s < 5


def make_result(recorded):
    if isinstance(recorded, str):
        return error_of(recorded, "why")
    return made_score(*recorded) if isinstance(recorded, list) else made_score(recorded)


def apply_wildcards(actual, expected):
    """Return `actual` with the wildcards `*` and `...` wherever `expected` has them."""
    if isinstance(actual, dict) and isinstance(expected, dict):
        if "..." in expected:
            actual = {key: actual[key] for key in actual if key in expected} | {"...": "*"}
        return {key: apply_wildcards(value, expected.get(key)) for key, value in actual.items()}
    if isinstance(actual, list) and isinstance(expected, list) and len(actual) == len(expected):
        return list(map(apply_wildcards, actual, expected))
    return "*" if expected == "*" and actual is not None else actual
