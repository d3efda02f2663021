"""The pytest plugin with which `ops/test-previous` selects the last release's tests."""

from pathlib import Path

import pytest

LINES = Path(__file__).with_name("superseded.txt").read_text().splitlines()
SUPERSEDED = {line for line in LINES if line and not line.startswith("#")}


def pytest_configure(config):
    """The old path of a moved module must work, and is meant to warn."""
    config.addinivalue_line("filterwarnings", r"ignore:cluster\.\S+ is now :DeprecationWarning")


def pytest_ignore_collect(collection_path, config):
    return str(collection_path.relative_to(config.rootpath)) in SUPERSEDED or None


def is_selected(item):
    name = item.nodeid.removesuffix("@" + item.get_closest_marker("xdist_group").args[0])
    if SUPERSEDED & {name, name.partition("[")[0]}:
        return False
    return not item.get_closest_marker("slow") or "plain_app" in item.fixturenames


@pytest.hookimpl(trylast=True)  # after conftest.py has marked the slow tests
def pytest_collection_modifyitems(config, items):
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
