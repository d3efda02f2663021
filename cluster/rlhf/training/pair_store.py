"""Tokenized preference pairs in memory-mapped files."""

from __future__ import annotations

import hashlib
import json
import math
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, overload

import numpy as np
import numpy.typing as npt

from cluster.data.files.jsonl import PRIVATE_FOLDER, write_json
from cluster.rlhf.training.pairs import Pair
from cluster.types import Encoding

# One process writes the tokenized pairs to disk, and all processes memory-map them. Each table row
# locates a pair in one file of token ids, so only the disk limits the size of a dataset.

_SIDE = [("length", "i4"), ("prompt_len", "i4"), ("n_bos", "i2"), ("truncated", "?")]
_ROW = np.dtype(
    [
        ("start", "i8"),
        ("chosen", _SIDE),
        ("rejected", _SIDE),
        ("margin", "f8"),
        ("score", "f8"),  # NaN for a preference pair.
        ("kind", "i4"),
        ("prompt", "S32"),  # Digest of `Pair.prompt_key`, which is only compared.
    ]
)
_IDS = "ids.i32"
_TABLE = "pairs.table"
_KINDS = "kinds.json"


def write_store(folder: Path, pairs: Iterable[Pair]) -> int:
    """Stream `pairs` to `folder` and return their number."""
    folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
    kinds: dict[str, int] = {}
    start = n = 0
    with (folder / _IDS).open("wb") as ids, (folder / _TABLE).open("wb") as table:
        for n, pair in enumerate(pairs, 1):  # noqa: B007  n is returned
            sides = pair.chosen, pair.rejected
            for side in sides:
                ids.write(np.ascontiguousarray(side.input_ids, np.int32).tobytes())
            kind = kinds.setdefault(pair.kind, len(kinds))
            prompt = hashlib.sha256(pair.prompt_key).hexdigest()[:32]
            score = math.nan if pair.score is None else pair.score
            row = (start, *map(_side, sides), pair.margin, score, kind, prompt)
            table.write(np.array(row, _ROW).tobytes())
            start += sum(side.n_tokens for side in sides)
        for file in (ids, table):  # A resumed run reuses them, also after a machine's crash.
            file.flush()
            os.fsync(file.fileno())
    write_json(folder / _KINDS, list(kinds))
    return n


@dataclass(frozen=True, slots=True)
class PairStore(Sequence[Pair]):
    """A read-only sequence of tokenized pairs, memory-mapped from the files of `write_store`.

    The sequence contains the stored pairs whose positions are in `indices`. Prompt texts are not
    stored, so each pair's `prompt` is a hash, which is equal for equal prompts.
    """

    ids: npt.NDArray[np.int32]
    table: npt.NDArray[Any]
    kinds: Sequence[str]
    indices: npt.NDArray[np.int64]

    @classmethod
    def open(cls, folder: Path) -> PairStore:
        """Memory-map all pairs that are stored in `folder`."""
        kinds = json.loads((folder / _KINDS).read_text())
        table = np.memmap(folder / _TABLE, _ROW, "r")
        ids = np.memmap(folder / _IDS, np.int32, "r")
        return cls(ids, table, kinds, np.arange(len(table)))

    @property
    def prompt_keys(self) -> list[bytes]:
        """A hash of each pair's prompt, for grouping pairs by prompt. No token ids are read."""
        keys: list[bytes] = self.table["prompt"][self.indices].tolist()
        return keys

    @property
    def n_truncated(self) -> int:
        """Number of pairs in which either conversation is truncated."""
        rows = self.table[self.indices]
        return int((rows["chosen"]["truncated"] | rows["rejected"]["truncated"]).sum())

    @property
    def description(self) -> str:
        """The counts for a log message, such as "9 pairs and 3 regression examples"."""
        n_rated = int(np.isfinite(self.table["score"][self.indices]).sum())
        pairs = [f"{len(self) - n_rated} pairs"] if n_rated < len(self) or not n_rated else []
        return " and ".join([*pairs, *([f"{n_rated} regression examples"] if n_rated else [])])

    def subset(self, index: Sequence[int]) -> PairStore:
        """Return a view of only the pairs whose positions are in `index`, in that order."""
        chosen = self.indices[np.asarray(index, np.int64)]
        return PairStore(self.ids, self.table, self.kinds, chosen)

    def __len__(self) -> int:
        return len(self.indices)

    @overload
    def __getitem__(self, place: int) -> Pair: ...
    @overload
    def __getitem__(self, place: slice) -> list[Pair]: ...
    def __getitem__(self, place: int | slice) -> Pair | list[Pair]:
        if isinstance(place, slice):
            return [self._pair(i) for i in self.indices[place]]
        return self._pair(self.indices[place])

    def _pair(self, i: np.int64) -> Pair:
        row = self.table[i]
        middle = row["start"] + row["chosen"]["length"]
        end = middle + row["rejected"]["length"]
        return Pair(
            _encoding(self.ids[row["start"] : middle], row["chosen"]),
            _encoding(self.ids[middle:end], row["rejected"]),
            float(row["margin"]),
            self.kinds[row["kind"]],
            row["prompt"].decode(),
            None if math.isnan(row["score"]) else float(row["score"]),
        )


def _side(encoding: Encoding) -> tuple[int, int, int, bool]:
    return encoding.n_tokens, encoding.prompt_len, encoding.n_bos, encoding.truncated


def _encoding(ids: npt.NDArray[np.int32], side: Any) -> Encoding:
    return Encoding(
        np.asarray(ids), int(side["prompt_len"]), int(side["n_bos"]), bool(side["truncated"])
    )
