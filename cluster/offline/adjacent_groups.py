"""Finds the groups among a file's rows, for rewards that need a whole group in one call."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from cluster.data.files.jsonl import BrokenRow, Row
from cluster.data.group_ids import GroupId, read_group_id
from cluster.data.results import catch_invalid
from cluster.errors import InvalidInput


def join_groups(
    rows: Iterable[Row | BrokenRow], column: str | None
) -> Iterator[list[Row | BrokenRow]]:
    """Yield each run of rows with one id in `column`, or each row alone if there is no column.

    A row without an id may be a damaged member of the group on either side, and stays with it. Two
    groups with one such row between them therefore form one run.
    """
    run: list[Row | BrokenRow] = []
    unknown: list[Row | BrokenRow] = []
    run_id = None
    for row in rows:
        if column is None:
            yield [row]
        elif (group := _find_id(row, column)) is None:
            unknown.append(row)
        elif group == run_id or len(unknown) == 1:
            run += [*unknown, row]
            run_id = group
            unknown = []
        else:
            yield from _end_run(run, unknown[:-1])
            run = [*unknown[-1:], row]
            run_id = group
            unknown = []
    yield from _end_run(run, unknown)


def count_group_rows(rows: Iterable[Row | BrokenRow], column: str) -> list[int]:
    """Return the size of each run of `join_groups`. Raises InvalidInput if an id has two runs."""
    sizes: list[int] = []
    starts: dict[GroupId, tuple[int, int]] = {}
    for run in join_groups(rows, column):
        sizes.append(len(run))
        for row in run:
            if (group := _find_id(row, column)) is None:
                continue
            first_run, line = starts.setdefault(group, (len(sizes), row.number))
            if first_run != len(sizes):
                raise InvalidInput(
                    f"line {row.number}: the group {group!r:.60} began at line {line}, and other "
                    "groups lie between. The service compares the responses of a group, so sort "
                    f"the rows by `{column}`"
                )
    return sizes


def _end_run(
    run: list[Row | BrokenRow], unknown: list[Row | BrokenRow]
) -> Iterator[list[Row | BrokenRow]]:
    """Yield a run with the first of the rows without an id that follow it, then the rest alone."""
    return filter(None, [run + unknown[:1], *([each] for each in unknown[1:])])


def _find_id(row: Row | BrokenRow, column: str) -> GroupId | None:
    group = None if isinstance(row, BrokenRow) else catch_invalid(read_group_id, row.value, column)
    return None if isinstance(group, InvalidInput) else group
