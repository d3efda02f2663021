"""Validates the settings of a judge."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import combinations

from cluster.config.judges import JudgeConfig
from cluster.errors import ConfigError
from cluster.rewards.judges.prompt import PromptRenderer
from cluster.rewards.judges.verdict import compile_verdict_pattern

_HOSTED_ONLY = ("prefill", "chat_template", "generation_prompt")
_EXTERNAL_ONLY = (
    *("url", "model", "key_variable", "key_header", "options", "pattern", "json_verdict"),
    *("range", "rubric", "paired_scores", "logprobs"),
)
_EXCLUSIVE = (
    ("prompt", "messages"),
    ("against", "compare", "criteria", "logits"),
    ("rubric", "compare", "criteria"),
    ("paired_scores", "labels"),
    ("paired_scores", "pattern"),
    ("paired_scores", "json_verdict"),
    ("chat_template", "messages"),
)
"""Sets of settings of which at most one may differ from its default."""


def find_judge_problems(config: JudgeConfig) -> Iterator[str]:
    """Yield a message for each invalid setting of a judge."""
    if not re.fullmatch(r"https?://[^\s/?#@]+(/[^\s#]*)?", config.url):
        # The value is not printed, because a rejected URL may contain a password.
        yield "judge.url must be a URL such as https://host:8000/v1, without credentials"
    if config.key_header and not re.fullmatch(r"[A-Za-z0-9_-]+", config.key_header):
        yield "judge.key_header must be the name of an HTTP header, such as api-key"
    if (config.options or {}).get("stream"):
        yield "judge.options.stream is not supported; remove it"
    low, high = config.range
    if low >= high:
        yield f"judge.range must be [low, high] with low < high, got [{low:g}, {high:g}]"
    yield from _find_conflicts(config)
    yield from _find_label_problems(config)
    yield from _find_rubric_problems(config)
    for check in (PromptRenderer, compile_verdict_pattern):
        try:
            check(config)
        except ConfigError as error:
            yield error.message


def _find_conflicts(config: JudgeConfig) -> Iterator[str]:
    defaults = JudgeConfig()

    def is_set(name: str) -> bool:
        return bool(getattr(config, name) != getattr(defaults, name))

    for name in filter(is_set, _EXTERNAL_ONLY if config.app else _HOSTED_ONLY):
        kind = "a judge on a server" if config.app else "a hosted judge (judge.app)"
        yield f"judge.{name} applies only to {kind}; remove it"
    pairs = (pair for names in _EXCLUSIVE for pair in combinations(filter(is_set, names), 2))
    for first, second in dict.fromkeys(pairs):
        yield f"judge.{first} and judge.{second} are mutually exclusive; remove one"
    for name, requirement, is_met in (
        ("both_orders", "judge.against or judge.compare", config.is_pairwise),
        ("paired_scores", "judge.against or judge.compare", config.is_pairwise),
        ("paired_scores", "judge.prompt or judge.messages", config.has_own_prompt),
        ("logprobs", "judge.labels or judge.criteria", config.labels or config.criteria),
        ("logits", "judge.app or judge.logprobs", config.app or config.logprobs),
        ("logits", "judge.labels", config.labels),
        ("chat_template", "judge.prompt", config.prompt),
    ):
        if is_set(name) and not is_met:
            yield f"judge.{name} requires {requirement}; set that too, or remove it"


def _find_label_problems(config: JudgeConfig) -> Iterator[str]:
    if config.labels is None:
        return
    if len({label.lower() for label in config.labels}) < max(2, len(config.labels)):
        yield "judge.labels needs at least two labels, which must differ in more than case"
    if not config.has_own_prompt:
        yield (
            "judge.labels requires a judge.prompt that tells the judge to reply with one of the "
            "labels"
        )
    if config.rubric:
        yield "judge.rubric and judge.labels are mutually exclusive; remove one"
    are_shares = all(0 <= share <= 1 for share in config.labels.values())
    if config.is_pairwise and not are_shares:
        yield (
            f"with judge.{'against' if config.against else 'compare'}, each value in judge.labels "
            "is the first response's win rate and must be from 0 to 1"
        )
    if config.criteria and not are_shares:
        yield (
            "with judge.criteria, each value in judge.labels says how far a criterion is met and "
            "must be from 0 to 1"
        )


def _find_rubric_problems(config: JudgeConfig) -> Iterator[str]:
    if config.rubric is None:
        return
    if not config.rubric:
        yield "judge.rubric must have at least one criterion"
    if config.against or config.pattern:
        other = "against" if config.against else "pattern"
        yield f"judge.rubric and judge.{other} are mutually exclusive; remove one"
    for name, criterion in config.rubric.items():
        low, high = criterion.range
        if low >= high:
            yield (
                f"judge.rubric.{name}.range must be [worst, best] with worst < best, got [{low:g}, "
                f"{high:g}]"
            )
        if not name.isidentifier() or name == "reason":
            yield (
                f"invalid criterion name {name!r:.60} in judge.rubric; a name consists of letters, "
                "digits and underscores, cannot start with a digit, and cannot be `reason`"
            )
