"""The two Preference Proxy Evaluations (PPE) benchmarks: correctness and human preference.

In the correctness suite, each row has many responses of one model, each verified as right or wrong.

- Accuracy: the fraction of a row's listed right/wrong pairs in which the right response has the
  higher reward, averaged over a benchmark's rows. A tie is incorrect. The score is the plain mean
  of the five benchmarks.
- AUC: the area under the ROC curve over all responses of a benchmark, after scaling each row's
  rewards to [0, 1].
- Best-of-k curve: how often the highest-reward response among k random ones is right, for k = 1..n.
  The report has its maximum, its value at k = n (end), and its mean squared distance from an
  oracle's curve (loss). PPE averages over random orders. Here the expectation is computed in closed
  form, with ties broken uniformly.

Source: lmarena/PPE (data lmarena-ai/PPE-MMLU-Pro-Best-of-K, -MATH-, -GPQA-, -IFEval-, -MBPP-Plus-);
Frick et al. 2024 (arXiv 2410.14872). Columns: question_id, model_name, prompt, response_1 ..
response_n, scores (ground truth per response), sampled_conflict_pairs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from math import comb, isfinite
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from cluster.data.files.jsonl import Row
from cluster.errors import InvalidInput
from cluster.evaluation.row_parsing import build_candidates, build_pair_item, require_column
from cluster.evaluation.sources import SourcedRow, get_file_stem
from cluster.evaluation.suite import Item, Judged, LeftOut, Suite, Table, group_by, pair_accuracy

BENCHMARKS = {
    "mmlu": "MMLU Pro",
    "math": "MATH",
    "gpqa": "GPQA",
    "ifeval": "IFEval",
    "mbpp": "MBPP Plus",
}
"""Maps a substring of a dataset's name to the benchmark's name in the published results."""


class PPECorrectness(Suite):
    """The PPE correctness benchmark: does a model reward right answers more than wrong ones?

    It measures accuracy on right/wrong pairs, and how often the top-scoring of k answers is right.
    """

    name = "ppe-correctness"
    title = "PPE correctness"
    score_name = "mean accuracy"

    def recognises(self, row: Mapping[str, Any]) -> bool:
        return {"prompt", "response_1", "scores", "sampled_conflict_pairs"} <= row.keys()

    def item(self, sourced: SourcedRow, row: Row) -> Item | LeftOut:
        value = row.value
        named = {name: value[name] for name in _find_response_columns(value)}
        labels = _parse_scores(require_column(value, "scores"), len(named))
        conflicts = require_column(value, "sampled_conflict_pairs")
        if not isinstance(conflicts, Iterable):
            raise InvalidInput(
                f"`sampled_conflict_pairs` must be a list of index pairs, got {conflicts!r:.40}"
            )
        pairs = tuple(_order_pair(pair, labels) for pair in conflicts)
        if not pairs:
            return LeftOut(sourced.source, row.number, "it lists no conflict pair")
        return Item(
            sourced.source,
            row.number,
            str(value.get("question_id", "")),
            _detect_benchmark(sourced),
            build_candidates(require_column(value, "prompt"), named),
            labels,
            pairs,
        )

    def stratum(self, item: Item) -> str | None:
        return item.subset if item.subset in BENCHMARKS.values() else None

    def columns(
        self, judged: Sequence[Judged], strata: Mapping[str, float]
    ) -> dict[str, float | None]:
        return {name: strata.get(name) for name in BENCHMARKS.values()}

    def tables(self, judged: Sequence[Judged]) -> dict[str, Table]:
        by_subset = group_by(judged, lambda one: one.item.subset)
        return {"best of k": {name: _summarize_best_of_k(ones) for name, ones in by_subset.items()}}


def best_of_k(rewards: Sequence[float], truth: Sequence[float]) -> npt.NDArray[np.float64]:
    """Return the expected ground truth of the best-scoring of k random responses, for k = 1..n."""
    n = len(rewards)
    curve = np.zeros(n)
    above = 0
    for level in sorted(set(rewards), reverse=True):
        labels = [t for reward, t in zip(rewards, truth, strict=True) if reward == level]
        below = n - above
        first = [comb(below, k) - comb(below - len(labels), k) for k in range(1, n + 1)]
        total = [comb(n, k) for k in range(1, n + 1)]
        curve += np.array([f / t for f, t in zip(first, total, strict=True)]) * np.mean(labels)
        above += len(labels)
    return curve


def auc(judged: Sequence[Judged]) -> float | None:
    """Return the ROC AUC over all responses, or None if all are right or all are wrong."""
    scaled = np.concatenate([_min_max_scale(one.rewards) for one in judged])
    truth = np.concatenate([one.item.truth for one in judged]) > 0.5
    right = scaled[truth]
    wrong = np.sort(scaled[~truth])
    if not len(right) or not len(wrong):
        return None
    below, up_to = (np.searchsorted(wrong, right, side) for side in ("left", "right"))
    return float((below + up_to).mean() / 2 / len(wrong))


def _summarize_best_of_k(judged: Sequence[Judged]) -> dict[str, float | None]:
    sizes = {len(one.rewards) for one in judged}
    metrics: dict[str, float | None] = {"auc": auc(judged)}
    if len(sizes) > 1:  # Curves of different lengths cannot be averaged.
        return metrics | dict.fromkeys(("max", "end", "loss"))
    chosen = np.mean([best_of_k(one.rewards, one.item.truth) for one in judged], axis=0)
    oracle = np.mean([best_of_k(one.item.truth, one.item.truth) for one in judged], axis=0)
    loss = float(((oracle - chosen) ** 2).mean())
    return metrics | {"max": float(chosen.max()), "end": float(chosen[-1]), "loss": loss}


def _min_max_scale(rewards: Sequence[float]) -> npt.NDArray[np.float64]:
    values = np.array(rewards, np.float64)
    spread = values.max() - values.min()
    return (values - values.min()) / spread if spread else np.full(len(values), 0.5)


def _find_response_columns(row: Mapping[str, Any]) -> list[str]:
    names: list[str] = []
    for number in count(1):
        if f"response_{number}" not in row:
            break
        names.append(f"response_{number}")
    if len(names) < 2:
        raise InvalidInput("PPE correctness requires the columns `response_1` and `response_2`")
    return names


def _parse_scores(scores: Any, n_responses: int) -> tuple[float, ...]:
    """Return the ground truth of each response. Raises InvalidInput if `scores` is malformed."""
    if isinstance(scores, list) and len(scores) == n_responses:
        with suppress(TypeError, ValueError, OverflowError):
            labels = tuple(map(float, scores))
            if all(map(isfinite, labels)):
                return labels
    raise InvalidInput(
        f"`scores` must be a list of {n_responses} finite numbers or booleans, one per response, "
        f"got {scores!r:.40}"
    )


def _order_pair(pair: Any, truth: Sequence[float]) -> tuple[int, int]:
    """Order two response indices as (correct, incorrect). Raises InvalidInput if impossible."""
    try:
        i, j = (int(one) for one in pair)
        if min(i, j) >= 0 and truth[i] != truth[j]:
            return (i, j) if truth[i] > truth[j] else (j, i)
    except (TypeError, ValueError, IndexError):
        pass
    raise InvalidInput(
        "each entry of `sampled_conflict_pairs` must be the indices of one correct and one "
        f"incorrect response, got {pair!r:.40}"
    )


def _detect_benchmark(sourced: SourcedRow) -> str:
    """Return the PPE benchmark, such as GPQA, that a row's dataset or file is named after.

    If the name matches no known benchmark, the name of the file or Hub split is returned instead.
    """
    place = "/".join(Path(sourced.path).parts[-2:]).lower()
    return next(
        (name for part, name in BENCHMARKS.items() if part in place), get_file_stem(sourced)
    )


# PPE human preference consists of Chatbot Arena votes between two responses.
#
# Tied votes are excluded. The score is the fraction of the other pairs whose preferred response has
# the higher reward, and equal rewards are incorrect. The report also has this accuracy by the rows'
# flags, by language, and for the pairs that the shorter response won.
#
# Source: lmarena/PPE (data lmarena-ai/PPE-Human-Preference-V1); Frick et al. 2024 (arXiv
# 2410.14872). Columns: question_id, prompt, response_1, response_2, winner, language, hard_prompt,
# easy_prompt, if_prompt, is_code, math_prompt. The benchmark's rankings of the twenty responding
# models (Spearman, Kendall, row-wise Pearson, confidence agreement, separability, Brier) are not
# computed.

FLAGS = ("hard_prompt", "easy_prompt", "if_prompt", "is_code", "math_prompt")
_SHORTER = "shorter_won"


class PPEPreference(Suite):
    """Measures how often a model agrees with Chatbot Arena votes between two responses."""

    name = "ppe-preference"
    title = "PPE human preference"

    def recognises(self, row: Mapping[str, Any]) -> bool:
        return {"prompt", "response_1", "response_2", "winner"} <= row.keys()

    def item(self, sourced: SourcedRow, row: Row) -> Item | LeftOut:
        value = row.value
        winner = str(require_column(value, "winner"))
        if winner.startswith("tie"):
            return LeftOut(sourced.source, row.number, f"the vote is a {winner}")
        names = {"model_a": ("response_1", "response_2"), "model_b": ("response_2", "response_1")}
        if winner not in names:
            raise InvalidInput(
                f"`winner` must be model_a, model_b, tie or tie (bothbad), got {winner!r:.40}"
            )
        sides = {name: require_column(value, name) for name in names[winner]}
        pair = build_candidates(require_column(value, "prompt"), sides)
        kinds = [flag for flag in FLAGS if value.get(flag)]
        if len(pair[0].text) < len(pair[1].text):
            kinds.append(_SHORTER)
        language = str(value.get("language") or "unknown")
        id_ = str(value.get("question_id", ""))
        return build_pair_item(sourced, row, language, pair, {"kinds": kinds}, id_)

    def columns(
        self, judged: Sequence[Judged], strata: Mapping[str, float]
    ) -> dict[str, float | None]:
        kinds = {flag: [one for one in judged if flag in one.item.facts["kinds"]] for flag in FLAGS}
        kinds[_SHORTER] = [one for one in judged if _SHORTER in one.item.facts["kinds"]]
        kinds["english"] = [one for one in judged if one.item.subset == "English"]
        kinds["non_english"] = [one for one in judged if one.item.subset != "English"]
        return {name: _accuracy(ones) for name, ones in kinds.items()}


def _accuracy(judged: Sequence[Judged]) -> float | None:
    return sum(map(pair_accuracy, judged)) / len(judged) if judged else None
