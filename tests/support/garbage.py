"""Keeps the garbage of earlier tests out of a test's captured log.

In a service, a judge keeps its HTTP session until the process ends. Tests discard many judges, and
aiohttp logs an error for each during whichever test collects it.
"""

import gc
import logging

import pytest

ASYNCIO = logging.getLogger("asyncio")


def is_not_about_garbage(record):
    return not record.getMessage().startswith(("Unclosed client session", "Unclosed connector"))


def pytest_configure():
    ASYNCIO.addFilter(is_not_about_garbage)


@pytest.fixture
def own_garbage():
    """Start without garbage, collect only when the test does, and log what was left open."""
    gc.collect()
    gc.disable()
    ASYNCIO.removeFilter(is_not_about_garbage)
    yield
    ASYNCIO.addFilter(is_not_about_garbage)
    gc.enable()
