"""The record of all calls in a chaos run, which checks their results against expected rewards.

A violation is a breach of one of these invariants:

- Every submitted item gets exactly one result.
- Every reward is bitwise equal to the reward computed outside the service for the model revision
  that the result names.
- Outside a weight change, all results come from the current revision.
- All components of a composite reward come from one revision, and so do all results of a
  non-streaming call.
- A substitute (`if_failed`) is used only for failures that the sample itself caused.
- A group reward is computed from the whole group, or not at all.

The ledger is thread-safe.
"""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from cluster.errors import RewardError
from cluster.types import Score


class ExpectedTotal(NamedTuple):
    """The expected total and components of a composite reward.

    A component is None if it is expected to fail and be replaced by its `if_failed` value.
    """

    reward: float
    components: Mapping[str, float | None]


ExpectedRewards = Mapping[str, Sequence[float | ExpectedTotal]]
"""Maps each model revision to the expected reward of every conversation."""
MAX_MESSAGES = 20
"""The number of violation messages to retain. Further violations are only counted."""


class ServedRevision(NamedTuple):
    """The revision that all replicas of an app serve. `epoch` counts the weight changes so far."""

    epoch: int
    revision: str


@dataclass(frozen=True, slots=True)
class CheckedCall:
    """One scoring call and the expectations for its results.

    Attributes:
        items: The index of each item in the run's list of conversations.
        serving: The model revision that the app served when the call started, or None during a
            weight change.
        must_fail: The positions in the call of the items whose result must be an error.
        streamed: Whether the results are streamed, and so may come from different revisions.
        only: The name of the single reward that was requested, or "" for the weighted sum of all.
        group_rewards: For a call that requested the sum of the model's reward and a group reward,
            the latter's expected value for each item, under its name.
    """

    kind: str
    app: str
    items: Sequence[int]
    serving: ServedRevision | None = None
    must_fail: Collection[int] = ()
    streamed: bool = False
    only: str = ""
    group_rewards: Mapping[str, Sequence[float]] = field(default_factory=dict)


@dataclass
class LedgerRow:
    """The totals for one kind of call: calls, items sent, results received, and errors by code."""

    calls: int = 0
    submitted: int = 0
    received: int = 0
    errors: Counter[str] = field(default_factory=Counter)


class Ledger:
    """Records calls, checks their results, and collects a message for each broken invariant.

    Args:
        expected: The expected rewards of each app, by app name.
    """

    def __init__(self, expected: Mapping[str, ExpectedRewards]) -> None:
        self.rows: dict[str, LedgerRow] = {}
        self.violations: list[str] = []
        self.n_violations = 0
        self.n_composite = 0
        self.n_substituted = 0
        self.revisions: set[str] = set()
        self._expected = expected
        self._pending: dict[int, CheckedCall] = {}
        self._lock = threading.Lock()

    def record_call(self, call: CheckedCall) -> None:
        """Record a call before it is made."""
        with self._lock:
            row = self.rows.setdefault(f"{call.app}: {call.kind}", LedgerRow())
            row.calls += 1
            row.submitted += len(call.items)
            self._pending[id(call)] = call

    def check_results(
        self, call: CheckedCall, results: Sequence[Any], serving: ServedRevision | None
    ) -> None:
        """Compare a finished call's results with the expected rewards, and record each violation.

        Args:
            results: One result per item of the call, in the same order.
            serving: The model revision that was deployed when the call ended, or None while the
                weights were being changed.
        """
        with self._lock:
            self._pending.pop(id(call), None)
            if len(results) != len(call.items):
                self._record_call_violation(
                    call, f"{len(call.items)} items were sent, but {len(results)} results returned"
                )
                return
            required_revision = (
                serving.revision if serving is not None and serving == call.serving else None
            )
            for i, result in enumerate(results):
                self._check_item(call, i, result, required_revision)
            revisions = {result.revision for result in results if isinstance(result, Score)}
            if len(revisions) > 1 and not call.streamed:
                self._record_call_violation(
                    call, f"one response mixes model revisions: {sorted(revisions)}"
                )

    def check_abandoned(self, call: CheckedCall, results: Mapping[int, Any]) -> None:
        """Check the results that a caller received before it abandoned the call."""
        with self._lock:
            self._pending.pop(id(call), None)
            self.rows[f"{call.app}: {call.kind}"].submitted -= len(call.items) - len(results)
            for i, result in results.items():
                self._check_item(call, i, result, None)

    def record_exception(self, call: CheckedCall, error: BaseException) -> None:
        """Record a violation for a call that raised instead of returning results."""
        with self._lock:
            self._pending.pop(id(call), None)
            self._record_call_violation(
                call, f"the whole call failed: {type(error).__name__}: {error}"
            )

    def record_violation(self, message: str) -> None:
        """Record a violation that the caller detected, such as a memory leak or a hung thread."""
        with self._lock:
            self._append_violation(message)

    def close(self) -> None:
        """Record a violation for every call that is still pending."""
        with self._lock:
            for call in self._pending.values():
                self._record_call_violation(call, f"{len(call.items)} items never got a result")
            self._pending.clear()

    def _check_item(
        self, call: CheckedCall, i: int, result: Any, required_revision: str | None
    ) -> None:
        row = self.rows[f"{call.app}: {call.kind}"]
        row.received += 1
        if isinstance(result, RewardError):
            row.errors[result.code] += 1
            if i not in call.must_fail:
                self._record_call_violation(call, f"item {i} failed unexpectedly: {result}")
            elif result.sample_fault:  # A trainer's `failed` option would make this a reward.
                self._record_call_violation(
                    call, f"the error of item {i} wrongly has sample_fault set: {result}"
                )
            return
        if i in call.must_fail or not isinstance(result, Score):
            self._record_call_violation(call, f"item {i} should be an error but is {result!r}")
            return
        rewards = self._expected[call.app].get(result.revision)
        if rewards is None or (
            required_revision is not None and result.revision != required_revision
        ):
            wanted = required_revision or "a known revision"
            self._record_call_violation(
                call, f"item {i} was scored by revision {result.revision}, expected {wanted}"
            )
            return
        self.revisions.add(result.revision)
        expected = rewards[call.items[i]]
        if isinstance(expected, ExpectedTotal) and call.group_rewards:
            values = {name: column[i] for name, column in call.group_rewards.items()}
            values["model"] = expected.components["model"] or 0.0
            expected = ExpectedTotal(math.fsum(values.values()), values)
        if isinstance(expected, ExpectedTotal) and not call.only:
            self.n_composite += 1
            self.n_substituted += None in expected.components.values()
            problem = _compare_total(result, expected)
        else:
            reward = (
                expected.components[call.only] if isinstance(expected, ExpectedTotal) else expected
            )
            problem = _compare("reward", result.reward, reward)
        if problem:
            self._record_call_violation(call, f"item {i} at revision {result.revision}: {problem}")

    def _record_call_violation(self, call: CheckedCall, message: str) -> None:
        self._append_violation(f"{call.app}: {call.kind}: {message}")

    def _append_violation(self, message: str) -> None:
        self.n_violations += 1
        if len(self.violations) < MAX_MESSAGES:
            self.violations.append(message)


def _compare_total(score: Score, expected: ExpectedTotal) -> str:
    """Describe the first difference between `score` and `expected`, or return "" if none."""
    if score.components.keys() != expected.components.keys():
        return _compare("components", sorted(score.components), sorted(expected.components))
    for name, component in score.components.items():
        value = expected.components[name]
        if component.value is None and value is not None:
            return f"component {name!r} was wrongly replaced by `if_failed`: {component.message}"
        if problem := _compare(f"{name!r} ({component.source})", component.value, value):
            return problem
    return _compare("total", score.reward, expected.reward)


def _compare(what: str, actual: object, expected: object) -> str:
    return "" if actual == expected else f"wrong {what}: {actual!r}, expected {expected!r}"
