"""Formats counts for the reports of offline jobs."""

from __future__ import annotations


def format_count(n: int, noun: str) -> str:
    """Return a count with its noun in the singular or plural, such as "1 row" or "2 rows"."""
    return f"{n} {noun}" if n == 1 else f"{n} {noun}s"
