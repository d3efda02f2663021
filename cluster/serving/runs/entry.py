"""One point of a curve: the sums over a step, or over several that were merged."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

from cluster.rewards.effect import Sums, add_sums, compute_effects
from cluster.serving.runs.moments import LENGTH, Moments, report
from cluster.serving.runs.summary import StepSummary
from cluster.serving.runs.totals import Totals


@dataclass(frozen=True)
class Entry:
    """The sums over consecutive steps. `StepSummary` describes the fields.

    Attributes:
        totals: What explains a change. It is None if it is unknown, as for merged steps.
        change: The sentences that these steps keep, or None if they are computed when read.
    """

    first: int
    last: int
    recording: str
    started_at: float
    ended_at: float
    n_steps: int = 1
    n_samples: int = 0
    n_failed: int = 0
    waited_s: float = 0.0
    moments: Moments | None = None
    n_failed_by_reward: Counter[str] = field(default_factory=Counter)
    n_groups: Counter[str] = field(default_factory=Counter)
    n_flat_groups: Counter[str] = field(default_factory=Counter)
    models: Mapping[str, str] = field(default_factory=dict)
    effect: Sums | None = None
    totals: Totals | None = None
    change: str | None = None

    def __add__(self, later: Entry) -> Entry:
        mine = self.moments
        theirs = later.moments
        is_one_step = self.first == self.last == later.first == later.last
        changes = [each for each in (self.change, later.change) if each is not None]
        return Entry(
            min(self.first, later.first),
            max(self.last, later.last),
            later.recording if later.n_samples > self.n_samples else self.recording,
            min(self.started_at, later.started_at),
            max(self.ended_at, later.ended_at),
            self.n_steps + later.n_steps
            if later.first > self.last
            else max(self.n_steps, later.n_steps),
            self.n_samples + later.n_samples,
            self.n_failed + later.n_failed,
            self.waited_s + later.waited_s,
            mine + theirs if mine and theirs else mine or theirs,
            self.n_failed_by_reward + later.n_failed_by_reward,
            self.n_groups + later.n_groups,
            self.n_flat_groups + later.n_flat_groups,
            {**self.models, **later.models},
            add_sums([self.effect, later.effect]),
            self.totals + later.totals if is_one_step and self.totals and later.totals else None,
            " ".join(filter(None, changes)) if changes else None,
        )

    @cached_property
    def summary(self) -> StepSummary:
        """The means and shares of these steps."""
        moments = self.moments
        return StepSummary(
            self.first,
            self.last,
            self.n_steps,
            self.started_at,
            self.ended_at,
            self.n_samples,
            self.n_failed,
            moments.mean(LENGTH) if moments and moments.n(LENGTH) else None,
            self.waited_s / self.n_steps,
            report(moments) if moments else {},
            {name: self.n_flat_groups[name] / n for name, n in self.n_groups.items()},
            dict(self.n_failed_by_reward),
            self.models,
            effects=compute_effects(self.effect or {}),
        )
