"""Writes rows in the format that a file's name asks for: JSON Lines, CSV, TSV or Parquet."""

from __future__ import annotations

import csv
import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO

from cluster.data.files.jsonl import atomic_file, atomic_writer
from cluster.errors import ConfigError, InvalidInput, install_hint

DELIMITERS = {".csv": ",", ".tsv": "\t"}


@contextmanager
def row_writer(
    path: Path | None, mode: int = 0o666, source: str | Path | None = None
) -> Iterator[TextIO]:
    """Open a file for JSON lines like `atomic_writer`, and convert it to the format of its name.

    Parquet, CSV and TSV need the columns of all rows before the first is written, so the lines are
    buffered in a temporary file. In Parquet, a missing column becomes null. In CSV, null is an
    empty cell, and lists and objects are JSON.

    Args:
        path: The output.
        mode: As in `atomic_file`.
        source: The input that the rows come from. A Parquet output keeps the types of its columns.

    Raises:
        ConfigError: Parquet is requested but pyarrow is not installed.
        InvalidInput: The rows cannot be stored in that format.
    """
    if path is None or not (is_parquet(path) or _find_delimiter(path)):
        with atomic_writer(path, mode) as sink:
            yield sink
        return
    check_writable(path)
    with tempfile.TemporaryFile("w+", encoding="utf-8", dir=path.resolve().parent) as lines:
        if is_parquet(path):
            from cluster.data.files.column_types import read_column_types
            from cluster.data.files.parquet_writer import write_parquet

            known = {} if source is None else read_column_types(source)
            yield lines
            with atomic_file(path, mode) as file:
                write_parquet(file, lines, known)
        else:
            yield lines
            _write_csv(path, lines, mode)


def _find_delimiter(path: Path) -> str:
    return DELIMITERS.get(Path(path.name.removesuffix(".gz")).suffix, "")


def _write_csv(path: Path, lines: TextIO, mode: int) -> None:
    lines.seek(0)
    columns = list(dict.fromkeys(name for line in lines for name in json.loads(line)))
    lines.seek(0)
    try:
        with atomic_writer(path, mode) as out:
            table = csv.writer(
                out,
                delimiter=_find_delimiter(path),
                lineterminator="\n",
                quoting=csv.QUOTE_NONNUMERIC,  # The default leaves a carriage return unquoted.
            )
            table.writerows([columns] if columns else [])
            for row in map(json.loads, lines):
                table.writerow(_format_cell(row.get(name)) for name in columns)
    except UnicodeEncodeError as error:
        raise InvalidInput(
            f"cannot write the rows as CSV ({error}); use an output that ends in .jsonl"
        ) from None


def _format_cell(value: Any) -> Any:
    return json.dumps(value, ensure_ascii=False) if isinstance(value, dict | list) else value


def is_parquet(path: Path | None) -> bool:
    """Return whether `path` has the Parquet suffix."""
    return path is not None and path.suffix == ".parquet"


def check_writable(path: Path | None) -> None:
    """Raise ConfigError if `path` is a Parquet file and pyarrow is not installed."""
    if is_parquet(path):
        try:
            import pyarrow.parquet  # noqa: F401
        except ImportError:
            raise ConfigError(
                f"writing Parquet requires the `pyarrow` package: {install_hint('data')}"
            ) from None
