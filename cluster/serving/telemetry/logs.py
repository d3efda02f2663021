"""Logging setup for the processes of a deployment."""

from __future__ import annotations

import logging

from cluster.errors import NotReady, Overloaded
from cluster.serving.protocol import NotBegun

logger = logging.getLogger("ray.serve.reward_cluster")


def hide_retry_tracebacks() -> None:
    """Stop Serve from logging a traceback for each call that fails with a retryable error.

    These errors are normal during startup, sleep and backpressure. Callers still receive them.
    """
    logging.getLogger("ray.serve").addFilter(_is_unexpected)


def forward_engine_progress() -> None:
    """Send download and load progress to Serve's log, which `serve run` prints."""
    progress = logging.getLogger("cluster.progress")
    progress.setLevel(logging.INFO)
    progress.handlers = [_ServeHandler()]
    progress.propagate = False


def _is_unexpected(record: logging.LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, NotReady | Overloaded | NotBegun)


class _ServeHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if logger.isEnabledFor(record.levelno):
            logger.handle(record)
