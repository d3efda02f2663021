"""Structured log events, each with a name and fields.

With `logging_config: {encoding: JSON}`, Serve writes each field as a JSON key. The text encoding
shows `name=value`. Events never contain request payloads, only counts, durations, error codes and
ids that the service generated or validated.
"""

from __future__ import annotations

import logging

LOGGER = "ray.serve.reward_cluster"
"""A child of Serve's logger, so that Serve's handlers and encoding apply."""

Field = str | int | float | bool | None


def log_event(
    name: str, *, level: int = logging.INFO, on_consoles: bool = True, **fields: Field
) -> None:
    """Log an event.

    Args:
        name: The event's name.
        level: The log level.
        on_consoles: If false, write only to the log files. Ray forwards a process's stderr to the
            consoles of all drivers, including trainers.
        **fields: The event's fields. Those that are None are omitted.
    """
    logger = logging.getLogger(LOGGER)
    if not logger.isEnabledFor(level):
        return
    present = {key: value for key, value in fields.items() if value is not None}
    text = " ".join([name, *(f"{key}={_format_value(value)}" for key, value in present.items())])
    # Serve's stderr filter reads this attribute of the record.
    routing = {} if on_consoles else {"log_to_stderr": False}
    logger.log(level, text, extra={"event": name, **routing, **present})


def _format_value(value: Field) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)
