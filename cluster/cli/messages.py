"""Messages that commands print: reports and model-loading progress."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import click

from cluster.errors import escape_controls

PROGRESS_LOGGER = "cluster.progress"


def echo(text: str, err: bool = False) -> None:
    """Print a line that may quote a row, a response or a server, with its controls escaped."""
    click.echo(escape_controls(text), err=err)


class _StderrHandler(logging.Handler):
    """Logs to the current `sys.stderr`, which a progress bar replaces while it is shown."""

    def emit(self, record: logging.LogRecord) -> None:
        echo(record.getMessage(), err=True)


@contextmanager
def print_loading_progress() -> Iterator[None]:
    """Print the engine's download and loading progress on stderr while the block runs."""
    logger = logging.getLogger(PROGRESS_LOGGER)
    handler = _StderrHandler()
    level = logger.level
    propagate = logger.propagate
    logger.setLevel(logging.INFO)
    logger.propagate = False
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagate
