"""Checks a dataset's references against the configured rules, without a model or a service."""

from __future__ import annotations

import re
import signal
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, NamedTuple

from cluster.config import ExactRule, MathRule
from cluster.data.fields import get_named_column
from cluster.data.files.jsonl import BrokenRow
from cluster.data.files.reader import usable_rows
from cluster.data.verl_row import expand_verl_row
from cluster.errors import IncompleteInput, InvalidInput
from cluster.offline.plurals import format_count
from cluster.rewards.plan import RewardPlan
from cluster.rewards.rules import make_math_rule, read_references

UNUSABLE = "unusable"
AS_TEXT = "compared as text"
AMBIGUOUS = "ambiguous"
MAX_LISTED_LINES = 5
"""The number of further lines that a finding names, unless its rows must be corrected."""
_CLOSED_ANSWERS = {"yes", "no", "true", "false"}
_MISSING_VALUE = re.compile(r"(?i)n/a|nan|null|<na>|#(?:n/a|div/0!|name\?|(?:null|num|ref|value)!)")
_DECIMAL_COMMA = re.compile(r"-?(?![1-9]\d{0,2},\d{3}(?!\d))\d+,\d+(?: ?\\?%)?")


class _Finding(NamedTuple):
    kind: str
    reason: str


class ReferenceChecker:
    """Finds the references that one service's rules cannot use, or can compare only as text.

    Args:
        plan: The service's rewards.
        columns: The dataset's column for each field that a trainer sends under another name.

    Attributes:
        rules: The settings of each reward that reads a reference.
        fields: The column of each field that these rules or the routes read.

    Raises:
        ConfigError: A rule's package is missing.
    """

    def __init__(self, plan: RewardPlan, columns: Mapping[str, str]) -> None:
        self._plan = plan
        self.rules: dict[str, MathRule | ExactRule] = {}
        for name, reward in plan.rewards.items():
            if reward.rule and (rule := reward.rule.math or reward.rule.exact):
                self.rules[name] = rule
                if isinstance(rule, MathRule):
                    make_math_rule(rule)
        names = [*(rule.reference for rule in self.rules.values()), plan.total.route]
        self.fields = {name: columns.get(name, name) for name in names if name}

    def check(self, source: str, say: Callable[[str], object]) -> bool:
        """Report each distinct finding and the totals, and return whether every row is usable.

        Call this in the main thread.

        Raises:
            InvalidInput: The dataset cannot be read, or has none of the columns.
        """
        counts = Counter[str]()
        lines = defaultdict[_Finding, list[int]](list)
        for row in usable_rows(source, self._require_column):
            if isinstance(row, BrokenRow):
                findings = [_Finding(UNUSABLE, row.reason)]
            else:
                findings = list(self._check_row(row.value))
            for finding in dict.fromkeys(findings):
                lines[finding].append(row.number)
            counts.update({"rows", *(finding.kind for finding in findings)})
        for (kind, reason), (first, *others) in lines.items():
            say(f"line {first}: {kind}: {reason}{_list_lines(others, kind)}")
        say(
            f"{format_count(counts['rows'], 'row')} checked for {', '.join(self.rules)}: "
            f"{counts[UNUSABLE]} {UNUSABLE}, {counts[AS_TEXT]} {AS_TEXT}"
            + f", {counts[AMBIGUOUS]} {AMBIGUOUS}"
            * bool(counts[AMBIGUOUS])
        )
        return not counts[UNUSABLE]

    def _require_column(self, row: Mapping[str, Any]) -> None:
        if all(_get_column(row, name, ...) is ... for name in self.fields.values()):
            field, name = next(iter(self.fields.items()))
            raise InvalidInput(
                f"there is no column {name!r} (the row has: {', '.join(row):.200}); if the trainer "
                f"sends another column as this field, pass --dataset-field {field}=COLUMN"
            )

    def _check_row(self, row: Mapping[str, Any]) -> Iterator[_Finding]:
        fields = {field: _get_column(row, name) for field, name in self.fields.items()}
        try:
            routed = self._plan.get_route_weights(fields)
        except IncompleteInput as error:
            yield _Finding(UNUSABLE, error.message)
            return
        for name in self.rules:
            for kind, reason in self._check_rule(name, fields) if name in routed else ():
                yield _Finding(kind, f"{name}: {reason}")

    def _check_rule(self, name: str, fields: Mapping[str, Any]) -> Iterator[_Finding]:
        rule = self.rules[name]
        if fields[rule.reference] is None:
            yield _Finding(UNUSABLE, f"{self.fields[rule.reference]!r} is missing or empty")
            return
        try:
            references = read_references(fields, rule.reference, isinstance(rule, MathRule))
        except IncompleteInput as error:
            yield _Finding(UNUSABLE, error.message)
            return
        for text in references:
            if isinstance(rule, MathRule):
                finding = _check_math(text, self._plan.rewards[name].timeout_s)
            else:
                finding = _check_exact(text, rule)
            if finding:
                yield _Finding(finding.kind, f"{text!r:.80}: {finding.reason}")


def _get_column(row: Mapping[str, Any], name: str, default: Any = None) -> Any:
    """Return a column, which in a row of verl may be nested where its hook finds it."""
    value = get_named_column(row, name, ...)
    nested = (row.get(key) or {} for key in ("extra_info", "tool_extra_fields"))
    is_verl = all(isinstance(each, Mapping) for each in (row.get("reward_model"), *nested))
    if value is ... and is_verl:
        return get_named_column(expand_verl_row(row), name, default)
    return default if value is ... else value


def _list_lines(lines: list[int], kind: str) -> str:
    listed = lines if kind == UNUSABLE else lines[:MAX_LISTED_LINES]
    more = f" and {len(lines) - len(listed)} more" * (len(lines) > len(listed))
    return f" (also on {', '.join(map(str, listed))}{more})" if lines else ""


def _check_exact(reference: str, rule: ExactRule) -> _Finding | None:
    if rule.after and rule.after in reference:
        return _Finding(UNUSABLE, f"it contains {rule.after!r}; keep only what follows that")
    if _MISSING_VALUE.fullmatch(reference.strip()):
        return _Finding(AMBIGUOUS, "it may stand for a missing value")
    if reference.startswith(('["', "['")):
        return _Finding(AS_TEXT, "it is one text, not a list of accepted answers")
    return None


@lru_cache(maxsize=2**16)
def _check_math(reference: str, timeout_s: float) -> _Finding | None:
    from cluster.rewards.math.answers import check_reference

    bare = reference.strip().removeprefix("\\text{").strip("$ .}")
    if bare.lower() in _CLOSED_ANSWERS:
        return None
    if _MISSING_VALUE.fullmatch(bare):
        return _Finding(UNUSABLE, "it stands for a missing value")
    if _DECIMAL_COMMA.fullmatch(bare):
        reason = "write a decimal with a point, and a list with a space after the comma"
        return _Finding(AMBIGUOUS, f"it is read as two numbers; {reason}")
    try:
        with _limit_cpu_time(timeout_s):
            use, reason = check_reference(reference)
    except (_TimeUp, MemoryError, RecursionError):
        return _Finding(UNUSABLE, f"it is too complex to read within `timeout_s` ({timeout_s:g} s)")
    return None if use == "value" else _Finding(AS_TEXT if use == "text" else UNUSABLE, reason)


class _TimeUp(BaseException):
    """Passes through the parsers, which catch every `Exception`."""


@contextmanager
def _limit_cpu_time(seconds: float) -> Iterator[None]:
    def interrupt(*_: object) -> None:
        raise _TimeUp

    previous = signal.signal(signal.SIGVTALRM, interrupt)
    # The timer repeats, because Python ignores an exception in a finalizer or a collector's hook.
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds, 1.0)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)
