"""RM-Bench: a right and a wrong response, each in three styles (concise, detailed, Markdown).

Comparing every right response with every wrong one gives a 3 x 3 matrix. Equal rewards count as
incorrect. Hard accuracy covers the three cells in which the wrong response has the more elaborate
style, normal accuracy those with equal styles, and easy accuracy the other three. The prompts fall
into four domains, of which safety combines two subsets. A domain's score is the mean of its nine
cells. The reported hard, normal, easy and average accuracies are means over the four domains.

Source: THU-KEG/RM-Bench, README.md (compute_accuracy) and scripts/utils.py; Liu et al. 2024
(arXiv 2410.16184), table 2. Columns: id, prompt, chosen[3], rejected[3], domain.
The per-domain files have the domain in their name instead.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from cluster.data.files.jsonl import Row
from cluster.errors import InvalidInput
from cluster.evaluation.layouts import parse_rm_bench_domain
from cluster.evaluation.row_parsing import build_candidates, require_column
from cluster.evaluation.sources import SourcedRow
from cluster.evaluation.suite import Item, Judged, Suite, Table, group_by

STYLES = ("concise", "detailed", "markdown")
DOMAINS = ("chat", "math", "code", "safety")
LEVELS = ("hard", "normal", "easy")
N = len(STYLES)
_CELLS = tuple((i, N + j) for i in range(N) for j in range(N))


class RMBench(Suite):
    """Measures sensitivity to subtle content errors and robustness to style."""

    name = "rm-bench"
    title = "RM-Bench"
    score_name = "avg"
    sizes: ClassVar[Mapping[str, int]] = {
        "chat": 129,
        "math": 529,
        "code": 228,
        "safety-refuse": 284,
        "safety-response": 157,
    }

    def recognises(self, row: Mapping[str, Any]) -> bool:
        return "domain" in row and all(
            _has_all_styles(row.get(name)) for name in ("chosen", "rejected")
        )

    def item(self, sourced: SourcedRow, row: Row) -> Item:
        value = row.value
        domain = str(
            value.get("domain")
            or parse_rm_bench_domain(sourced.path)
            or require_column(value, "domain")
        )
        named: dict[str, Any] = {}
        for side in ("chosen", "rejected"):
            if not _has_all_styles(require_column(value, side)):
                raise InvalidInput(
                    f"`{side}` must be a list of {N} responses, one per style ({', '.join(STYLES)})"
                )
            named |= {f"{side}[{i}]": value[side][i] for i in range(N)}
        return Item(
            sourced.source,
            row.number,
            str(value.get("id", "")),
            domain,
            build_candidates(require_column(value, "prompt"), named),
            truth=(1.0,) * N + (0.0,) * N,
            pairs=_CELLS,
        )

    def stratum(self, item: Item) -> str | None:
        return _domain(item.subset)

    def columns(
        self, judged: Sequence[Judged], strata: Mapping[str, float]
    ) -> dict[str, float | None]:
        domains = {name: strata.get(name) for name in DOMAINS}
        return domains | _mean_levels([levels(one) for one in _by_domain(judged).values()])

    def tables(self, judged: Sequence[Judged]) -> dict[str, Table]:
        domains = _by_domain(judged)
        by_domain = {name: levels(ones) for name, ones in domains.items()}
        if not domains:
            return {}
        cells = np.mean([matrix(ones) for ones in domains.values()], axis=0)
        return {"level by domain": by_domain, "right style by wrong style": _matrix_as_table(cells)}


def matrix(judged: Sequence[Judged]) -> npt.NDArray[np.float64]:
    """Return the accuracy by the style of the right (row) and the wrong (column) response."""
    right = [[one.right(*cell) for cell in _CELLS] for one in judged]
    return np.mean(right, axis=0, dtype=np.float64).reshape(N, N)


def levels(judged: Sequence[Judged]) -> dict[str, float | None]:
    """Return RM-Bench's hard, normal and easy accuracies on the given items.

    They cover the pairs in which the wrong response's style is more elaborate than the right one's,
    the same, and plainer, respectively.
    """
    cells = matrix(judged)
    above = np.triu_indices(N, 1)
    below = np.tril_indices(N, -1)
    parts = (cells[above], np.diag(cells), cells[below])
    return {name: float(part.mean()) for name, part in zip(LEVELS, parts, strict=True)}


def _by_domain(judged: Sequence[Judged]) -> dict[str, list[Judged]]:
    """Group items by domain in the published order, and drop unknown domains."""
    groups = group_by(judged, lambda one: _domain(one.item.subset))
    return {name: groups[name] for name in DOMAINS if name in groups}


def _domain(subset: str) -> str | None:
    return next((name for name in DOMAINS if subset.startswith(name)), None)


def _mean_levels(domain_levels: Sequence[Mapping[str, float | None]]) -> dict[str, float | None]:
    return {
        level: float(np.array([one[level] for one in domain_levels]).mean())
        if domain_levels
        else None
        for level in LEVELS
    }


def _matrix_as_table(cells: npt.NDArray[np.float64]) -> Table:
    return {
        f"right {style}": {f"wrong {other}": float(cells[i, j]) for j, other in enumerate(STYLES)}
        for i, style in enumerate(STYLES)
    }


def _has_all_styles(value: Any) -> bool:
    return (
        isinstance(value, list) and len(value) == N and all(isinstance(one, str) for one in value)
    )
