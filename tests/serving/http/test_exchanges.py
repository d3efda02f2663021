"""Requests and answers of the native routes and of every dialect, word for word, by the real app.

A file a dialect in `exchanges/`. `asked`: the conversations that reach the scorer; `rewards`: what
it answers, a number (with its revision, if not r1) or the code of an error. `adapters`: those that
are served; `by`: the one that scores. In a response `*` stands for any value, and the key `...` for
any further ones. Bodies that are not JSON are `content` and `response_content`, a character a byte.
"""

import json
from pathlib import Path

import numpy as np
import pytest
from pydantic_core import to_jsonable_python
from support.http import made_score

from cluster.config import HttpConfig
from cluster.errors import error_of

EXCHANGES = [
    pytest.param([] if name == "native" else [name], exchange, id=f"{name}: {exchange['name']}")
    for name in ("native", *HttpConfig().dialects)
    for exchange in json.loads((Path(__file__).parent / f"exchanges/{name}.json").read_text())
]


@pytest.mark.parametrize(("dialects", "exchange"), EXCHANGES)
def test_a_request_is_answered_as_its_protocol_says(connect, scorer, dialects, exchange):
    scorer.instead = [result(each) for each in exchange.get("rewards", ())]
    scorer.serving, scorer.adapters = exchange.get("serving", True), exchange.get("adapters", [])
    answer = connect(dialects=dialects, **exchange.get("config", {})).request(
        exchange.get("method", "POST"),
        exchange["path"],
        headers=exchange.get("headers"),
        json=exchange.get("request"),
        content=exchange.get("content", "").encode("latin-1") or None,
    )
    assert answer.status_code == exchange.get("status", 200), answer.text
    if "response" in exchange:
        assert masked(answer.json(), exchange["response"]) == exchange["response"]
    else:
        assert answer.content == exchange["response_content"].encode("latin-1")
    wanted = exchange.get("response_headers", {})
    assert {name: answer.headers.get(name) for name in wanted} == wanted
    asked = [each for conversations, *_ in scorer.asked for each in conversations]
    assert to_jsonable_python(asked, fallback=np.ndarray.tolist) == exchange.get("asked", [])
    assert set(scorer.by) <= {exchange.get("by", "")}
    for _, priority, deadline_s in scorer.asked:
        assert priority == exchange.get("priority", priority)
        assert deadline_s == exchange.get("deadline_s", deadline_s)


def result(given):
    if isinstance(given, str):
        return error_of(given, "why")
    return made_score(*given) if isinstance(given, list) else made_score(given)


def masked(found, wanted):
    """`found`, with `*` and `...` where `wanted` has them."""
    if isinstance(found, dict) and isinstance(wanted, dict):
        if "..." in wanted:
            found = {key: found[key] for key in found if key in wanted} | {"...": "*"}
        return {key: masked(value, wanted.get(key)) for key, value in found.items()}
    if isinstance(found, list) and isinstance(wanted, list) and len(found) == len(wanted):
        return list(map(masked, found, wanted))
    return "*" if wanted == "*" and found is not None else found
