"""The values of the built-in rules."""

from support.behaviour.results import attempt
from support.behaviour.texts import ANSWERS

from cluster.config import RuleConfig
from cluster.config.loader import parse_config
from cluster.data.response import Response
from cluster.rewards.rules import make_rule

RULES = {
    "exact": {"exact": {}},
    "exact after": {"exact": {"after": "Answer:"}},
    "regex": {"regex": {"pattern": r"^\d+$"}},
    "json": {"json": {"schema": {"type": "object"}}},
    "length": {"length": {"min": 2, "max": 4, "soft": 4}},
    "repetition": {"repetition": {"words": 2}},
    "language": {"language": "en"},
}
TEXTS = [
    "12", " 12\n", "Answer: 12", "<answer>12</answer>", "<think>13</think>12", "<think>12", "",
    '{"a": 12}', "it is it is it is", "答案是十二", "Die Antwort ist leider nicht bekannt.",
]  # fmt: skip
REFERENCES = [12, 12.0, ["11", "12"], '["11", "12"]', "\\frac{24}{2}", "#### 12", None, "", {}]


def _make(settings):
    return make_rule(parse_config(RuleConfig, settings))


def math():
    rule = _make({"math": {}})
    for i, form in enumerate(ANSWERS):
        for value in ("12", "1,200", "0.5")[: 1 if i % 4 else 3]:
            text = form.replace("@", value)
            yield text, attempt(rule, Response([], text, {"answer": value}))
    for value in REFERENCES:
        yield f"reference {value!r}", attempt(rule, Response([], "So 12.", {"answer": value}))


def rules():
    for name, settings in RULES.items():
        rule = _make(settings)
        for text in TEXTS:
            yield f"{name} {text}", attempt(rule, Response([], text, {"answer": "12"}))
