"""Reads the rows of a CSV file, with any common delimiter, and finds Excel's damage to them."""

from __future__ import annotations

import csv
import logging
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache

from cluster.data.files.csv_titles import (
    DELIMITERS,
    Header,
    count_known_columns,
    find_header_below_title,
)
from cluster.data.files.decoding import DECOMPRESSORS, reject_bad_bytes
from cluster.data.files.empty_responses import restore_empty_response
from cluster.data.files.jsonl import BrokenRow, FileRow
from cluster.errors import InvalidInput

logger = logging.getLogger(__name__)

_TABLE_SUFFIXES = tuple(kind + end for kind in (".csv", ".tsv") for end in ("", *DECOMPRESSORS))
_MAX_COLUMN_NAME_CHARS = 64
"""The longest plausible CSV column name.

If a file's first line has a longer cell, the file is read as a table only if its name ends in .csv
or .tsv.
"""
_EXCEL_CELL_CHARS = 32767
"""The maximum number of characters in an Excel cell."""


def find_header(name: str, head: Sequence[str]) -> Header | None:
    """Return where the table in a file with these first lines begins, or None if it has none."""
    csv.field_size_limit(2**31 - 1)
    first = "".join(head).lstrip().partition("\n")[0].partition("\r")[0]
    delimiter = _detect_delimiter(name, first)
    if not first.startswith("{") and (header := find_header_below_title(head, delimiter or ",")):
        _warn_about_title(name, header.line)
        return header
    return Header(1, first, delimiter) if delimiter else None


@lru_cache(maxsize=256)
def _warn_about_title(name: str, line: int) -> None:
    logger.warning(
        "%s has its column names in line %d. The lines above are skipped as a title.", name, line
    )


def _detect_delimiter(name: str, header: str) -> str:
    """Return the delimiter in the first line of a table, or "" if that line is not a header."""
    if header.startswith("sep="):
        return header[4:5]
    delimiter = max(DELIMITERS, key=header.count)
    cells = [cell.strip("\"' ") for cell in header.split(delimiter)]
    has_names = len(cells) > 1 and all(len(cell) <= _MAX_COLUMN_NAME_CHARS for cell in cells)
    is_table = name.lower().endswith(_TABLE_SUFFIXES)
    return delimiter if is_table or (has_names and not header.startswith("{")) else ""


def read_table(name: str, lines: Iterable[str], header: Header) -> Iterator[FileRow]:
    """Yield the rows of a CSV file. An empty cell is null, or an empty response."""
    # A title's lines are emptied, so that the others keep their numbers.
    text = (line if n >= header.line else "" for n, line in enumerate(_undo_crlf(lines), 1))
    spaced = header.text.count(f"{header.delimiter} ") == header.text.count(header.delimiter)
    return _parse_csv(name, text, header.delimiter, spaced)


def _undo_crlf(lines: Iterable[str]) -> Iterator[str]:
    """Turn CRLF into LF, also inside cells, until an LF shows that nothing converted the file."""
    is_converted = True
    for line in lines:
        is_converted &= line.endswith("\r\n") or not line.endswith("\n")
        yield line.replace("\r\n", "\n") if is_converted else line


def _parse_csv(name: str, text: Iterable[str], delimiter: str, spaced: bool) -> Iterator[FileRow]:
    """Parse CSV lines. With `spaced`, the space after each delimiter is not part of the cell."""
    table = csv.reader(text, delimiter=delimiter, skipinitialspace=spaced, strict=True)
    header: list[str] = []
    line = 0
    try:
        for cells in table:
            position = line + 1
            line = table.line_num
            if not any(map(str.strip, cells)) or (not header and cells[0].startswith("sep=")):
                continue
            if not header:
                if broken := reject_bad_bytes(delimiter.join(cells)):
                    raise InvalidInput(f"{name}, line {position}: {broken.reason}")
                header = [cell.strip() for cell in cells]
                while not header[-1]:
                    header.pop()
                header[0] = header[0] or "index"  # pandas leaves its index column unnamed
                if "" in header or len(set(header)) < len(header):
                    raise InvalidInput(
                        f"{name}: the CSV header in line {position} has an empty or duplicate "
                        "column name"
                    )
            elif broken := reject_bad_bytes(delimiter.join(cells)):
                yield position, broken
            elif len(cells) < len(header) or any(cells[len(header) :]):
                expected = f"{len(header)} ({', '.join(header):.80})"
                reason = (
                    f"the CSV row has {len(cells)} cells, but the header has {expected}; quote any "
                    "text that contains the delimiter or a line break"
                )
                if len(header) == 1 and not count_known_columns(header):
                    reason += ", or delete the first line if it is a title"
                yield position, BrokenRow(0, delimiter.join(cells), reason)
            elif damage := _detect_excel_damage(header, cells):
                yield position, BrokenRow(0, delimiter.join(cells), damage)
            else:
                row = {key: cell or None for key, cell in zip(header, cells, strict=False)}
                yield position, restore_empty_response(row)
    except csv.Error as error:
        raise InvalidInput(
            f"cannot parse {name} as CSV, starting at line {line + 1}: {error}; save the file with "
            "quoted text cells"
        ) from None


def _detect_excel_damage(header: Sequence[str], cells: Sequence[str]) -> str:
    """Describe how a spreadsheet corrupted the text of a row, or return "" if it is intact."""
    for name, cell in zip(header, cells, strict=False):
        if cell == "#NAME?":
            return (
                f"`{name}` is #NAME?, which Excel writes after treating text that begins with - or "
                "= as a formula; restore the original text"
            )
        if len(cell) == _EXCEL_CELL_CHARS:
            return (
                f"`{name}` has exactly {_EXCEL_CELL_CHARS:,} characters, the limit of an Excel "
                "cell, so it was probably truncated; restore the original text"
            )
    return ""
