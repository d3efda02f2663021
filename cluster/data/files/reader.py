"""Reads rows from JSON Lines, JSON arrays, CSV, Parquet and Arrow files, which may be compressed.

The compression follows from a file's name, and the format from its first lines. An unreadable row
is yielded as a `BrokenRow`, so that it does not affect the other rows. A file in an unsupported
format raises InvalidInput.

A row's number is its one-based line number, or its position in an array or table. Numbering
continues across files.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any, TextIO

from cluster.data.files.arrow_rows import ARROW_STREAM, PARQUET, drop_tool_nulls, read_batches
from cluster.data.files.csv_rows import find_header, read_table
from cluster.data.files.csv_titles import MAX_HEADER_LINE
from cluster.data.files.decoding import DECOMPRESSORS, READ_ERRORS, decode, decompress
from cluster.data.files.input_files import InputFile, find_input
from cluster.data.files.json_rows import (
    parse_raw,
    parse_text,
    read_array,
    read_indented,
    read_json_lines,
)
from cluster.data.files.jsonl import BrokenRow, FileRow, RawRow, Row
from cluster.data.files.trainer_logs import LISTS_STEPS, split_step
from cluster.errors import InvalidInput

FIRST_ROWS = 1000
"""How many rows to check at the start of an input. At least one must be valid, or the whole input
is rejected."""

NumberedRow = tuple[int, RawRow, str]
"""An unparsed row of an input: its number, its content, and its `Row.folder`."""


def read_rows(source: str | Path) -> Iterator[Row | BrokenRow]:
    """Yield the rows of all files of `source` in order, skipping blank lines. See `find_input`.

    Raises:
        InvalidInput: The source does not exist, a file is not a data file, or a JSON array is
            malformed, so that its rows cannot be separated.
    """
    yield from map(parse_numbered, _raw_rows(source))


def usable_rows(
    source: str | Path, read: Callable[[Mapping[str, Any]], object]
) -> Iterator[Row | BrokenRow]:
    """Return the rows like `read_rows`, after checking that at least one early row is valid.

    This detects a wrong format before slow work such as loading a model.

    Args:
        source: The input; see `find_input`.
        read: Parses a row, and raises InvalidInput if it is invalid.

    Raises:
        InvalidInput: `read` rejects all of the first `FIRST_ROWS` rows. The message
            includes the first row's error.
    """
    rows = read_rows(source)
    seen: list[Row | BrokenRow] = []
    cause = ""
    for row in islice(rows, FIRST_ROWS):
        seen.append(row)
        try:
            if isinstance(row, BrokenRow):
                raise InvalidInput(row.reason)
            read(row.value)
        except InvalidInput as error:
            cause = cause or f"line {row.number}: {error.message}"
        else:
            return chain(seen, rows)
    which = "none of the rows" if len(seen) < FIRST_ROWS else f"none of the first {len(seen)} rows"
    raise InvalidInput(f"{source}: {which} can be used as input; the first error is in {cause}")


def read_files(
    source: str | Path, exclude: Collection[str] = ()
) -> Iterator[tuple[str, Row | BrokenRow]]:
    """Yield each row with the name of its file or Hub dataset. Rows are numbered per file.

    Files whose names are in `exclude` are not read.
    """
    for name, row in _named_rows(source, exclude):
        yield name, parse_numbered(row)


def read_unparsed(source: str | Path, skip: int = 0) -> Iterator[NumberedRow]:
    """Yield the numbered rows after the first `skip`, for another process to `parse_numbered`."""
    for number, raw, folder in islice(_raw_rows(source), skip, None):
        # A dict is checked here, because one that nests too deeply cannot be pickled.
        row = parse_raw(number, raw) if isinstance(raw, dict) else None
        yield number, row if isinstance(row, BrokenRow) else raw, folder


def parse_numbered(row: NumberedRow) -> Row | BrokenRow:
    """Parse a row of `read_unparsed`."""
    return parse_raw(*row)


def _raw_rows(source: str | Path) -> Iterator[NumberedRow]:
    """Yield the rows with numbers that continue across files."""
    before = last = 0
    current = None
    for name, (position, raw, folder) in _named_rows(source):
        if name != current:
            before = before + last
            current = name
        last = position
        yield before + position, raw, folder


def _named_rows(
    source: str | Path, exclude: Collection[str] = ()
) -> Iterator[tuple[str, NumberedRow]]:
    """Yield each row with the name of its file and its position in that file."""
    inputs = find_input(source)
    empty = True
    if inputs.hub is not None:
        name = inputs.hub.format_source()
        for position, raw in enumerate(map(drop_tool_nulls, inputs.hub.stream()), 1):
            empty = False
            yield name, (position, raw, "")
    for file in inputs.files:
        if file.name in exclude:
            empty = False
            continue
        try:
            for position, raw in _split_log_lines(_file_rows(file)):
                empty = False
                yield file.name, (position, raw, file.folder)
        except READ_ERRORS as error:
            raise InvalidInput(f"{file.name} cannot be read: {error}") from error
    if empty:
        raise InvalidInput(f"{source} has no rows")


def _split_log_lines(rows: Iterable[FileRow]) -> Iterator[FileRow]:
    """Replace each line of ms-swift's log by its rows, which share its number."""
    previous = None
    for position, raw in rows:
        if (split := _split_log_line(raw)) is None:
            yield position, raw
        elif raw != previous:  # It logs the last step again when training ends.
            yield from ((position, row) for row in split)
        previous = raw


def _split_log_line(raw: RawRow) -> Sequence[RawRow] | None:
    if isinstance(raw, str) and LISTS_STEPS.search(raw):
        row = parse_text(0, raw)
        value = row.value if isinstance(row, Row) else None
    else:
        value = raw if isinstance(raw, dict) else None
    try:
        return split_step(value) if value else None
    except InvalidInput as error:
        return [BrokenRow(0, json.dumps(value, default=repr), error.message)]


def _file_rows(file: InputFile) -> Iterator[FileRow]:
    with file.open() as raw:
        if raw.peek(4).startswith(PARQUET):
            yield from enumerate(read_batches(file.name, raw, "Parquet"), 1)
            return
        data = decompress(file.name, raw)
        if data.peek(4).startswith(ARROW_STREAM):
            yield from enumerate(read_batches(file.name, data, "Arrow"), 1)
            return
        with decode(data) as text:
            yield from _text_rows(file.name, text)


def _text_rows(name: str, text: TextIO) -> Iterator[FileRow]:
    head: list[str] = []
    first = _read_filled_line(text, head)
    second = _read_filled_line(text, head)
    next_is_row = second.startswith("{")
    if not first.startswith(("{", "[")):
        _require_text(name, first)
    if first.startswith("["):
        yield from enumerate(read_array(name, "".join(head) + text.read()), 1)
    elif first.startswith("{") and first[-1] in "{[," and second and not next_is_row:
        yield from read_indented(name, "".join(head) + text.read())
    elif next_is_row:
        yield from read_json_lines(name, chain(head, text))
    else:
        head += islice(text, MAX_HEADER_LINE)
        header = find_header(name, head)
        lines = chain(head, text)
        yield from read_table(name, lines, header) if header else read_json_lines(name, lines)


def _read_filled_line(text: TextIO, head: list[str]) -> str:
    """Return the next line that is not blank, stripped, and add all lines read to `head`."""
    for line in text:
        head.append(line)
        if not line.isspace():
            return line.strip()
    return ""


def _require_text(name: str, first_line: str) -> None:
    """Raise InvalidInput if the first line of a file can be neither a header nor a title."""
    formats = "use JSON lines, a JSON array, CSV or Parquet"
    if first_line.startswith("PK\3\4"):
        raise InvalidInput(f"{name} is a zip or Excel file; {formats}")
    if "\0" in first_line:
        raise InvalidInput(
            f"{name} is binary data, or has a NUL character in its first line; {formats}. If it "
            f"is compressed, decompress it, or end its name in one of {', '.join(DECOMPRESSORS)}"
        )
