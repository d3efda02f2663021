"""In CI, a skipped test fails unless it needs other hardware, or there is no ../shared."""

import os
import re

import pytest

HARDWARE = re.compile(r"\b(CPUs?|GPUs?|CUDA|device)\b")
NO_SHARED = "these tests need the datasets in ../shared, which are not part of the repository"


@pytest.fixture(scope="session")
def shared_data(pytestconfig):
    """Return the folder of real datasets next to the repository, or skip if it is missing."""
    folder = pytestconfig.rootpath.parent / "shared" / "data"
    if not folder.is_dir():
        pytest.skip("../shared has no folder `data`" if folder.parent.exists() else NO_SHARED)
    return folder


def fail_if_skipped(report):
    if report.skipped and not hasattr(report, "wasxfail"):
        _, _, reason = report.longrepr
        if reason.endswith(NO_SHARED):
            report.longrepr = (__file__, 1, reason)  # pytest prints one line per location
        elif os.environ.get("CI") and not HARDWARE.search(reason):
            report.outcome = "failed"
            report.longrepr = f"{reason}. In CI, only a test that needs other hardware may skip."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return fail_if_skipped((yield))
