"""One model's per-row evaluation results on disk, from which a run resumes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from cluster.data.files.jsonl import append_rows, read_log, write_rows
from cluster.errors import ConfigError, error_of
from cluster.evaluation.position_bias import Orders
from cluster.evaluation.scoring import ParsedRow
from cluster.evaluation.suite import Item, Judged, LeftOut, Refusal, Suite, Verdict
from cluster.offline.runs import find_unused_path

RESULTS_FILE = "results.jsonl"


class ResultLog:
    """A JSONL file of one model's per-row results, from which an interrupted evaluation resumes.

    The file holds complete lines in the order of the data. A killed run loses at most the batch of
    rows that it was scoring, and a resumed run writes the same file as an uninterrupted one. Each
    line has `source`, `line` and one of:

    - `id`, `subset`, `rewards`, `truth` (each response's true quality), `credit` (the row's grade
      from 0 to 1) and `truncated` for a scored row, and `orders` if a pairwise judge scored it.
    - `left_out`, the reason why the benchmark's rules exclude the row.
    - `error`, with the `code` and `message` of a failure.
    """

    def __init__(self, path: Path, scoring_version: int = 1) -> None:
        self._path = path
        self._version = scoring_version
        self._backup = path.with_suffix(f".v{scoring_version}.jsonl")
        self._outdated: dict[tuple[Any, Any], dict[str, Any]] = {}
        self._n_rescored = self._n_changed = 0
        self.lines = read_log(path)
        write_rows(path, self.lines)  # Drops a partial last line of a killed run.

    def append(self, verdicts: Iterable[Verdict], suite: Suite) -> None:
        """Append the results of a batch of rows, and sync the file to disk."""
        append_rows(self._path, (self._build_line(one, suite) for one in verdicts))

    def restart(self, scoring_version: int) -> None:
        """Move the stored results to a backup file, so that their rows are scored again.

        `scoring_version` is the version of the scoring code that will produce the new results.
        """
        if self.lines:
            self._backup = self._path.rename(find_unused_path(self._backup))
        self._outdated = {(line.get("source"), line.get("line")): line for line in self.lines}
        self.lines = []
        self._version = scoring_version

    def describe_rescoring(self) -> str:
        """Return a note on how many stored rows were scored again and how many of them changed.

        Returns "" if no row was scored again since `restart` was called.
        """
        if not self._n_rescored:
            return ""
        return (
            f"rescored {self._n_rescored} stored rows with scoring version {self._version}, and "
            f"{self._n_changed} changed; the earlier results are in {self._backup}"
        )

    def _build_line(self, verdict: Verdict, suite: Suite) -> dict[str, Any]:
        line = _encode_line(verdict, suite)
        if stored := self._outdated.pop((line["source"], line["line"]), None):
            self._n_rescored += 1
            self._n_changed += stored.get("rewards") != line.get("rewards")
            if "rewards" in stored and "rewards" in line:
                scored = ("rewards", "credit", "truncated", "orders")
                line = stored | {key: line[key] for key in scored if key in line}
        return line

    def replay(self, rows: Iterator[ParsedRow]) -> Iterator[Verdict]:
        """Yield the stored results, and advance the iterator `rows` past the rows they cover.

        Raises:
            ConfigError: If the stored results belong to other data.
        """
        for line in self.lines:
            one = next(rows, None)
            if one is None or (verdict := _decode_line(one, line)) is None:
                raise ConfigError(
                    f"cannot resume the evaluation: the results in {self._path} do not match the "
                    "input data; use another output folder, or delete that file"
                )
            yield verdict


def _encode_line(one: Verdict, suite: Suite) -> dict[str, Any]:
    """Convert the result of one row to its line in results.jsonl."""
    if isinstance(one, Judged):
        item = one.item
        return {
            "source": item.source,
            "line": item.number,
            "id": item.id,
            "subset": item.subset,
            "rewards": list(one.rewards),
            "truth": list(item.truth),
            "credit": suite.credit(one),
            "truncated": one.truncated,
            **({"orders": one.orders} if one.orders else {}),
        }
    place = {"source": one.source, "line": one.number}
    if isinstance(one, LeftOut):
        return place | {"left_out": one.reason}
    return place | {"error": {"code": one.error.code, "message": str(one.error)}}


def _decode_line(row: ParsedRow, line: Mapping[str, Any]) -> Verdict | None:
    """Restore the result of `row` from its stored `line`, or None if they do not match."""
    if (line.get("source"), line.get("line")) != (row.source, row.number):
        return None
    if "error" in line:
        return Refusal(row.source, row.number, error_of(**line["error"]))
    if isinstance(row, Item):
        rewards = tuple(line.get("rewards", ()))
        same = len(rewards) == len(row.candidates)
        orders = {name: Orders(*counts) for name, counts in line.get("orders", {}).items()}
        return Judged(row, rewards, line["truncated"], orders) if same else None
    return row
