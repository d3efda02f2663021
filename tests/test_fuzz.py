"""Our parsers return a result or a typed error for the seeded cases of `ops/fuzz.py`."""

import json
from importlib import import_module
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.data.limits import MAX_PARSED_NESTING, is_too_deep
from cluster.serving.http.json_body import parse_object

TEXTS = st.text('[]{}"\\aé\n', max_size=8)
VALUES = st.recursive(
    st.none() | st.integers() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=10,
)


@pytest.fixture
def fuzz(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).resolve().parents[1] / "ops" / "checks")
    return import_module("fuzz")


@pytest.mark.parametrize("name", ["requests", "conversations", "text", "rows", "verdicts"])
def test_a_parser_returns_a_result_or_a_typed_error(fuzz, name):
    target = fuzz.TARGETS[name]
    for seed in range(150):
        target.run(target.generate(seed, repeats=3))


def test_the_fuzzer_reports_an_untyped_error(fuzz):
    assert "ValueError" in fuzz.find_fault(fuzz.Target(int, ["text"]), seed=0)


@given(VALUES, VALUES, st.integers(MAX_PARSED_NESTING - 8, MAX_PARSED_NESTING + 8))
def test_a_body_loses_only_what_is_nested_too_deeply(neighbour, deep, depth):
    for _ in range(depth):
        deep = [deep]
    sent = {"before": neighbour, "deep": deep, "after": neighbour}

    def cut(value, levels):
        if isinstance(value, dict):
            return {key: cut(one, levels - 1) for key, one in value.items() if levels > 1}
        is_list = isinstance(value, list)
        return [cut(one, levels - 1) for one in value if levels > 1] if is_list else value

    parsed = parse_object(json.dumps(sent, ensure_ascii=False).encode())
    assert parsed == cut(sent, MAX_PARSED_NESTING)
    assert not is_too_deep(parsed, MAX_PARSED_NESTING)
