"""Errors have unique codes, survive pickling, and become rewards only if the caller opts in."""

import pickle
from dataclasses import replace

import pytest
from ray.exceptions import RayTaskError
from support.http import made_score

from cluster import rewards_of
from cluster.data.results import with_errors
from cluster.errors import (
    ConfigError,
    InvalidInput,
    Overloaded,
    RewardError,
    ScoringFailed,
    all_error_classes,
    error_of,
)
from cluster.types import Component

CLASSES = all_error_classes()
SAMPLE_FAULT_CODES = {"too_long", "scoring_failed"}
MASKED_CODES = {*SAMPLE_FAULT_CODES, "invalid_input", "empty_input", "not_applicable", "not_finite"}


def test_every_class_has_a_unique_code_and_an_http_error_status():
    assert len({cls.code for cls in CLASSES}) == len(CLASSES) == 20
    assert all(400 <= cls.http_status < 600 for cls in CLASSES)
    retryable = {cls.code for cls in CLASSES if cls.retryable}
    assert retryable == {"overloaded", "not_ready", "revision_changed"}
    assert all(issubclass(cls, ValueError) for cls in (InvalidInput, ConfigError))
    assert type(error_of("of_a_later_version", "broken")) is RewardError


@pytest.mark.parametrize("cls", CLASSES)
def test_an_error_keeps_its_class_when_pickled_reindexed_or_rebuilt_from_its_code(cls):
    copy = pickle.loads(pickle.dumps(cls("broken", 3)))
    assert type(copy) is type(copy.at(7)) is type(error_of(cls.code, "broken")) is cls
    assert copy.message == "broken"
    assert copy.item == 3
    assert str(copy) == "item 3: broken"


@pytest.mark.parametrize("cls", CLASSES)
def test_an_error_keeps_its_kind_when_pickled_or_reindexed(cls):
    error = error_of(cls.code, "broken", kind="gateway")
    assert pickle.loads(pickle.dumps(error)).at(7).kind == "gateway"
    assert cls("broken").kind is None


def test_the_exception_that_ray_raises_has_the_kind():
    sent = RayTaskError("score", "a traceback", ScoringFailed("slow", kind="timeout"))
    assert RayTaskError.from_bytes(sent.to_bytes()).as_instanceof_cause().kind == "timeout"


def test_results_keep_the_order_of_their_items_and_errors_name_their_index():
    results = with_errors(["a", InvalidInput("no text", 9), "b", "c"], [1, Overloaded("full"), 3])
    assert list(map(str, results)) == ["1", "item 1: no text", "item 2: full", "3"]


@pytest.mark.parametrize(("seconds", "capped"), [(2.5, 2.5), (float("inf"), 5)])
def test_overloaded_keeps_its_capped_retry_delay(seconds, capped):
    assert (
        pickle.loads(pickle.dumps(Overloaded("full", None, seconds))).at(4).retry_after_s == capped
    )


@pytest.mark.parametrize("cls", CLASSES)
@pytest.mark.parametrize("options", [{}, {"failed": None}, {"failed": -5.0}], ids=str)
def test_an_error_is_raised_unless_it_is_a_sample_fault_with_a_substitute(cls, options):
    results = [made_score(1.5), cls("no")]
    if options and cls.code in (SAMPLE_FAULT_CODES if options["failed"] else MASKED_CODES):
        assert rewards_of(results, **options) == [1.5, options["failed"]]
    else:
        with pytest.raises(cls, match="item 1: no"):
            rewards_of(results, **options)


def fail(code, **components):
    return error_of(code, "no", False).made_of(components)


@pytest.mark.parametrize("component", [None, "check"])
def test_a_function_that_raises_is_masked_only_while_it_scores_other_samples(component):
    def results(source):
        broken = Component(None, source, "scoring_failed", "KeyError", sample_fault=False)
        good = replace(made_score(1.0), components={"check": Component(1.0, source)})
        return [good, fail("scoring_failed", check=broken)]

    assert rewards_of(results("call my:check"), None, component) == [1.0, None]
    for some, failed in (
        (results("call my:check"), 0.0),
        (results("call my:check")[1:], None),
        (results("judge with scores above its range"), None),
    ):
        with pytest.raises(ScoringFailed):
            rewards_of(some, failed, component)


@pytest.mark.parametrize("code", ["not_ready", "incomplete_input", "config_error"])
def test_a_masked_component_does_not_hide_the_fault_of_another(code):
    own, other = (Component(None, "rule math", one, "no") for one in ("invalid_input", code))
    results = [fail("invalid_input", own=own, other=other)]
    assert rewards_of(results, None, "own") == [None]
    with pytest.raises(type(error_of(code, "")), match="item 0: reward 'other'"):
        rewards_of(results, None)
