"""The output shards of an annotation run, from which a killed run resumes."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from cluster.data.files.jsonl import atomic_writer, to_json_line
from cluster.data.files.output_lock import LOCK_FILE
from cluster.errors import ConfigError, InvalidInput
from cluster.offline.annotation_pool import Annotated
from cluster.offline.manifest import NAME, claim

KEPT = ".kept.jsonl"
REJECTED = ".rejected.jsonl"
FACTS = ".facts.jsonl"
_OWN_FILE = re.compile(r"\d{12}-\d{12}\.(?:kept|rejected|facts)\.jsonl|\.[0-9a-f]{32}\.tmp")
_OWN_FOLDER = re.compile(r"scoring-version-\d+")


@dataclass(frozen=True, slots=True)
class RowSummary:
    """The rewards and errors of one annotated row.

    They are stored beside the output rows, so that the final report need not parse those rows.
    """

    rewards: list[float]
    errors: list[str]
    rejected: bool


class Shards:
    """A folder of the rows that a job has scored so far, from which an interrupted job resumes.

    Each shard holds a range of input rows, is named after that range and appears atomically.
    Together the shards cover the first `n_done` rows.

    Args:
        folder: The folder, which is created if needed.
        made_from: A description of the job's data and settings; see `manifest.claim`.
        free: The keys of `made_from` whose values may change on resume.

    Raises:
        ConfigError: If the folder holds shards of another input or other settings.
    """

    def __init__(
        self, folder: Path, made_from: Mapping[str, Any], free: Collection[str] = ()
    ) -> None:
        self._folder = folder
        self.n_done = 0
        self._claim(made_from, free)
        while (end := self._find_shard_end(self.n_done)) is not None:
            self.n_done = end

    def add(self, rows: Sequence[Annotated]) -> None:
        """Write a shard for the next `len(rows)` input rows."""
        end = self.n_done + len(rows)
        stem = f"{self.n_done:012d}-{end:012d}"
        lines = {
            REJECTED: [row.line for row in rows if row.rejected],
            FACTS: [
                to_json_line(asdict(RowSummary(row.rewards, row.errors, row.rejected)))
                for row in rows
            ],
            # Written last, because this file marks the shard as complete.
            KEPT: [row.line for row in rows if not row.rejected],
        }
        for suffix, texts in lines.items():
            with atomic_writer(self._folder / (stem + suffix)) as out:
                out.writelines(texts)
        self.n_done = end

    def kept(self) -> Iterator[str]:
        """Yield the output lines of all shards in input order."""
        return self._lines(KEPT)

    def rejected(self) -> Iterator[str]:
        """Yield the rejected lines of all shards in input order."""
        return self._lines(REJECTED)

    def summaries(self) -> Iterator[RowSummary]:
        """Yield the rewards and errors of every stored row, in input order."""
        for line in self._lines(FACTS):
            yield RowSummary(**json.loads(line))

    def rows(self) -> Iterator[Annotated]:
        """Yield all stored rows in input order."""
        kept = self.kept()
        rejected = self.rejected()
        for summary in self.summaries():
            line = next(rejected if summary.rejected else kept)
            yield Annotated(line, summary.rewards, summary.errors, summary.rejected, 0)

    def remove(self) -> None:
        """Delete the shards once the output is complete, and the folder if it has no other file."""
        _remove_shards(self._folder)

    def _claim(self, made_from: Mapping[str, Any], free: Collection[str]) -> None:
        if self._find_shard_end(0) is not None and not (self._folder / NAME).exists():
            raise ConfigError(
                f"{self._folder} contains scored rows but no manifest; delete the folder to start "
                f"again, because the rows cannot be resumed without {NAME}"
            )
        instead = "delete the folder to start again"
        claim(self._folder, made_from, free=free, instead=instead)

    def _find_shard_end(self, start: int) -> int | None:
        """Return the end of the shard that begins at row `start`, or None if there is none."""
        paths = sorted(self._folder.glob(f"{start:012d}-*{KEPT}"))
        return int(paths[0].name[13:25]) if paths else None

    def _lines(self, suffix: str) -> Iterator[str]:
        """Yield the lines of all shards. Raises InvalidInput if a shard has disappeared."""
        start = 0
        while start < self.n_done:
            end = self._find_shard_end(start)
            if end is None:
                raise InvalidInput(
                    f"the shard that starts at row {start} is missing from {self._folder}; rerun "
                    "the command to score those rows again"
                )
            with (self._folder / f"{start:012d}-{end:012d}{suffix}").open(encoding="utf-8") as part:
                yield from part
            start = end


def _remove_shards(folder: Path) -> None:
    for path in sorted(folder.iterdir()):
        if _OWN_FILE.fullmatch(path.name):
            path.unlink()
        elif _OWN_FOLDER.fullmatch(path.name) and path.is_dir() and not path.is_symlink():
            _remove_shards(path)
    for name in (NAME, LOCK_FILE, f"{LOCK_FILE}.owner"):
        (folder / name).unlink(missing_ok=True)
    with suppress(OSError):
        folder.rmdir()
