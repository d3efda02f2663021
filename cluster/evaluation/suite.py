"""The suite interface, which turns rows into items and grades their rewards.

A suite's score is the weighted mean of its strata, and each stratum is the plain mean of its units.
The score and its bootstrap interval therefore come from the same numbers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from cluster.data.jsonl import Row
from cluster.errors import RewardError
from cluster.evaluation.sources import SourcedRow
from cluster.types import Conversation


class Suite(ABC):
    """A benchmark. By default, items are pairs in one stratum, and a tie is incorrect.

    Attributes:
        name: The name on the command line.
        sizes: The number of items in each subset of the published benchmark.
        score_name: The benchmark's name for its main score.
    """

    name: ClassVar[str]
    title: ClassVar[str]
    sizes: ClassVar[Mapping[str, int]] = {}
    score_name: ClassVar[str] = "accuracy"

    @abstractmethod
    def recognises(self, row: Mapping[str, Any]) -> bool:
        """Return whether a row has this suite's columns."""

    @abstractmethod
    def item(self, sourced: SourcedRow, row: Row) -> Item | LeftOut:
        """Convert a row to an item. Raises InvalidInput if the row is invalid."""

    def rows(self, data: Iterable[SourcedRow]) -> Iterable[SourcedRow]:
        """Return the rows to evaluate: the data, and any rows that the suite adds."""
        return data

    def settings(self) -> dict[str, Any]:
        """Return the options that affect the items or the score, as JSON values."""
        return {}

    def credit(self, judged: Judged) -> float | None:
        """Return an item's credit in [0, 1], or None if it is only graded with other items."""
        return mean_right(judged)

    def stratum(self, item: Item) -> str | None:
        """Return the stratum that an item counts in, or None if the score excludes it."""
        return "all"

    def weights(self, strata: Sequence[str]) -> Mapping[str, float]:
        """Return the weight of each given stratum in the score."""
        return dict.fromkeys(strata, 1.0)

    def units(self, stratum: str, judged: Sequence[Judged]) -> dict[str, float]:
        """Return the values that are averaged within a stratum, by key."""
        credits = {one.item.key: self.credit(one) for one in judged}
        return {key: credit for key, credit in credits.items() if credit is not None}

    def strata(self, judged: Iterable[Judged]) -> list[Stratum]:
        """Return the strata that have at least one unit."""
        members = grouped(judged, lambda one: self.stratum(one.item))
        members.pop(None, None)
        units = {name: self.units(name, ones) for name, ones in members.items() if name}
        present = {name: stratum_units for name, stratum_units in units.items() if stratum_units}
        weights = self.weights(list(present))
        return [
            Stratum(name, weights[name], stratum_units) for name, stratum_units in present.items()
        ]

    def columns(
        self, judged: Sequence[Judged], strata: Mapping[str, float]
    ) -> dict[str, float | None]:
        """Return the published columns. `strata` holds the mean of each nonempty stratum."""
        return dict(strata) if set(strata) != {"all"} else {}

    def section(self, subset: str) -> str | None:
        """Return the section of the published table that a subset belongs to."""
        return None

    def line_score(self, subset: str, judged: Sequence[Judged]) -> float | None:
        """Return the score of one subset."""
        credits = [credit for one in judged if (credit := self.credit(one)) is not None]
        return sum(credits) / len(credits) if credits else None

    def tables(self, judged: Sequence[Judged]) -> dict[str, Table]:
        """Return additional tables, by title."""
        return {}

    def notes(self, judged: Sequence[Judged], columns: Mapping[str, float | None]) -> list[str]:
        """Return remarks that the tables omit, one sentence each."""
        return []

    def report(self, judged: Sequence[Judged]) -> SuiteReport:
        """Build the report for one model."""
        strata = self.strata(judged)
        means = {one.name: sum(one.units.values()) / len(one.units) for one in strata}
        by_subset = grouped(judged, lambda one: one.item.subset)
        columns = self.columns(judged, means)
        credits = [credit for one in judged if (credit := self.credit(one)) is not None]
        return SuiteReport(
            suite=self.name,
            title=self.title,
            score_name=self.score_name,
            score=mean(means, {one.name: one.weight for one in strata}),
            overall=sum(credits) / len(credits) if credits else None,
            columns=columns,
            lines=tuple(self._line(name, by_subset[name]) for name in self._ordered(by_subset)),
            n=len(judged),
            complete=all(len(by_subset.get(name, ())) == n for name, n in self.sizes.items()),
            tables=self.tables(judged),
            notes=tuple(self.notes(judged, columns)),
        )

    def _line(self, subset: str, judged: Sequence[Judged]) -> Line:
        return Line(
            subset,
            self.section(subset),
            len(judged),
            self.sizes.get(subset),
            self.line_score(subset, judged),
            sum(one.tied for one in judged),
            counted=any(self.stratum(one.item) is not None for one in judged),
        )

    def _ordered(self, subsets: Iterable[str]) -> list[str]:
        """Order subsets as the suite publishes them, followed by unknown ones by name."""
        present = list(subsets)
        published = [name for name in self.sizes if name in present]
        return published + sorted(name for name in present if name not in self.sizes)


def mean_right(judged: Judged) -> float:
    """Return the fraction of an item's comparisons that are correct. A tie is incorrect."""
    return sum(judged.right(*pair) for pair in judged.item.pairs) / len(judged.item.pairs)


def all_right(judged: Judged) -> float:
    """Return 1 if all of an item's comparisons are correct, and 0 otherwise."""
    return float(all(judged.right(*pair) for pair in judged.item.pairs))


def grouped(judged: Iterable[Judged], key: Any) -> dict[Any, list[Judged]]:
    """Group items by `key`, in order of first appearance."""
    groups: defaultdict[Any, list[Judged]] = defaultdict(list)
    for one in judged:
        groups[key(one)].append(one)
    return dict(groups)


@dataclass(frozen=True, slots=True)
class Candidate:
    """One response of an item.

    Attributes:
        field: The name of the response's column, for error messages.
        text: The response alone, for measuring its length and format.
    """

    field: str
    conversation: Conversation
    text: str


@dataclass(frozen=True, slots=True)
class Item:
    """One row of a suite, ready to be scored.

    Attributes:
        source: The row's file or dataset.
        number: The row's line number, from 1.
        id: The row's id, or "" if it has none.
        truth: The ground-truth quality of each candidate. Higher is better.
        pairs: The comparisons that count, as (better, worse) candidate indices.
        facts: Other JSON values from the row that the suite needs.
    """

    source: str
    number: int
    id: str
    subset: str
    candidates: tuple[Candidate, ...]
    truth: tuple[float, ...]
    pairs: tuple[tuple[int, int], ...]
    facts: Mapping[str, Any] = field(default_factory=dict)

    @property
    def key(self) -> str:
        """Identifies the row within a run."""
        return f"{self.source}:{self.number}"


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A valid row that its suite does not count, such as a tied human vote."""

    source: str
    number: int
    reason: str


@dataclass(frozen=True, slots=True)
class Refusal:
    """A row that cannot be evaluated, with the error."""

    source: str
    number: int
    error: RewardError

    def __str__(self) -> str:
        return f"{self.source}, line {self.number}: {self.error} [{self.error.code}]"


@dataclass(frozen=True, slots=True)
class Judged:
    """An item with each candidate's raw reward, and whether any candidate was truncated."""

    item: Item
    rewards: tuple[float, ...]
    truncated: bool = False

    def right(self, better: int, worse: int) -> bool:
        """Return whether the better candidate has the strictly higher reward."""
        return self.rewards[better] > self.rewards[worse]

    @property
    def tied(self) -> bool:
        """Whether the highest rewards among the better and the worse candidates are equal."""
        betters = [self.rewards[i] for i, _ in self.item.pairs]
        worses = [self.rewards[j] for _, j in self.item.pairs]
        return max(betters) == max(worses)


Verdict = Judged | LeftOut | Refusal
"""The outcome for one row."""


@dataclass(frozen=True, slots=True)
class Stratum:
    """A part of a suite whose mean counts in the score. `units` maps keys to their credit."""

    name: str
    weight: float
    units: Mapping[str, float]


@dataclass(frozen=True, slots=True)
class Line:
    """The result for one subset.

    Attributes:
        n: Number of evaluated items.
        expected: Number of items in the published subset, or None for an unknown subset.
        score: A value in [0, 1], or None if it cannot be computed.
        ties: Number of items whose best rewards are equal.
        counted: Whether the suite's score includes the subset.
    """

    subset: str
    section: str | None
    n: int
    expected: int | None
    score: float | None
    ties: int
    counted: bool = True


Table = Mapping[str, Mapping[str, float | None]]
"""Maps row labels to column labels to fractions."""


@dataclass(frozen=True, slots=True)
class SuiteReport:
    """The scores of one model on one suite.

    Attributes:
        score: The suite's main score, which it calls `score_name`.
        overall: The plain mean over all items, including those of unknown subsets.
        columns: The published columns. A column without items is None.
        complete: Whether every item of the published benchmark was evaluated.
        tables: Additional tables, by title.
        notes: Caveats for readers of the score.
    """

    suite: str
    title: str
    score_name: str
    score: float | None
    overall: float | None
    columns: Mapping[str, float | None]
    lines: tuple[Line, ...]
    n: int
    complete: bool
    tables: Mapping[str, Table] = field(default_factory=dict)
    notes: tuple[str, ...] = ()


def mean(values: Mapping[str, float | None], weights: Mapping[str, float]) -> float | None:
    """Return the weighted mean of the values that are not None, or None if there are none."""
    present = [(value, weights[name]) for name, value in values.items() if value is not None]
    total = sum(weight for _, weight in present)
    return sum(value * weight for value, weight in present) / total if total else None
