"""Converts JSON lines to one Parquet table, with a bounded number of rows in memory.

Every value reads back as it was. A column that a row lacks is null there.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import IO, Any, TextIO

import pyarrow as pa
from pyarrow.parquet import ParquetWriter

from cluster.data.files.arrow_rows import build_row_decoder, drop_tool_nulls
from cluster.data.files.column_types import IMAGES, ColumnType, restore_column
from cluster.data.files.exact_types import Shape, to_arrow, widen
from cluster.data.files.jsonl import to_json_line
from cluster.errors import InvalidInput

BATCH_ROWS = 4096
BATCH_CHARS = 2**24
"""A row group ends at either limit."""


def write_parquet(file: IO[bytes], lines: TextIO, known: Mapping[str, ColumnType]) -> None:
    """Write `lines` as a table. Columns have their `known` types if their values allow it.

    Raises:
        InvalidInput: The rows do not fit in one table.
    """
    try:
        names, kept = _match_types(lines, known)
        inferred = _infer_types(lines, [name for name in names if name not in kept])
        kinds = inferred | {name: column.arrow for name, column in kept.items()}
        schema = pa.schema({name: kinds[name] for name in names}, _describe_features(kept))

        def to_array(name: str, values: list[Any]) -> Any:
            array = restore_column(values, kinds[name])
            if array is None:
                raise pa.ArrowInvalid(f"`{name}` has text that UTF-8 cannot encode")
            return array

        with ParquetWriter(file, schema, compression="zstd") as table:
            for rows in _read_batches(lines):
                columns = [to_array(name, [row.get(name) for row in rows]) for name in names]
                table.write_table(pa.table(columns, schema=schema))
    except (pa.ArrowException, UnicodeEncodeError, OverflowError) as error:
        raise InvalidInput(
            f"cannot convert the rows to one Parquet table ({error}); use an output that ends in "
            ".jsonl"
        ) from error


def _match_types(
    lines: TextIO, known: Mapping[str, ColumnType]
) -> tuple[list[str], dict[str, ColumnType]]:
    """Return the names of all columns, and the known types that hold all values of theirs."""
    names: dict[str, None] = {}
    candidates = {name: [column] for name, column in known.items()}
    candidates.setdefault("images", []).append(IMAGES)  # JSON has their bytes only as text.
    for rows in _read_batches(lines):
        names |= dict.fromkeys(name for row in rows for name in row)
        for name, columns in candidates.items():
            values = [row.get(name) for row in rows]
            columns[:] = [one for one in columns if _holds(one, name, values)]
    kept = {name: candidates[name][0] for name in names if candidates.get(name)}
    return list(names), kept


def _holds(column: ColumnType, name: str, values: list[Any]) -> bool:
    """Return whether `values` would be read back unchanged from a column of this type."""
    array = restore_column(values, column.arrow)
    if array is None or column is IMAGES:
        return array is not None
    decode = build_row_decoder(pa.schema({name: column.arrow}))
    read = [decode(drop_tool_nulls({name: value}))[name] for value in array.to_pylist()]
    return to_json_line({name: read}) == to_json_line({name: values})


def _infer_types(lines: TextIO, names: list[str]) -> dict[str, Any]:
    shapes: dict[str, Shape] = dict.fromkeys(names)
    for rows in _read_batches(lines):
        for name in names:
            shapes[name] = widen(shapes[name], name, (row.get(name) for row in rows))
    return {name: to_arrow(shape) for name, shape in shapes.items()}


def _describe_features(columns: Mapping[str, ColumnType]) -> dict[str, str] | None:
    """Return the metadata from which `datasets` knows images and class labels."""
    features = {name: column.feature for name, column in columns.items() if column.feature}
    return {"huggingface": json.dumps({"info": {"features": features}})} if features else None


def _read_batches(lines: TextIO) -> Iterator[list[dict[str, Any]]]:
    lines.seek(0)
    rows: list[dict[str, Any]] = []
    n_chars = 0
    for line in lines:
        rows.append(json.loads(line))
        n_chars += len(line)
        if len(rows) == BATCH_ROWS or n_chars >= BATCH_CHARS:
            yield rows
            rows = []
            n_chars = 0
    if rows:
        yield rows
