"""Reports results during the run, so that a long or interrupted run already shows them.

With CI set, each failure is printed at once. If TEST_DURATIONS names a file, each test appends a
line with its seconds (including fixtures), time of day, xdist worker and name.
"""

import os
import time
from collections import Counter


class Progress:
    def __init__(self, config):
        self._config = config
        self._seconds = Counter()

    def pytest_collectreport(self, report):
        self._show_failure(report)

    def pytest_runtest_logreport(self, report):
        self._show_failure(report)
        self._seconds[report.nodeid] += report.duration
        if report.when == "teardown" and (path := os.environ.get("TEST_DURATIONS")):
            seconds = self._seconds.pop(report.nodeid)
            worker = getattr(report, "worker_id", "main")
            with open(path, "a") as file:
                file.write(f"{seconds:.2f}\t{time.strftime('%T')}\t{worker}\t{report.nodeid}\n")

    def _show_failure(self, report):
        if report.failed and os.environ.get("CI"):
            lines = ["", f"FAILED {report.nodeid} ({report.when})", report.longreprtext]
            for title, text in report.sections:
                lines += [f"--- {title}", text[-4000:]]
            self._config.get_terminal_writer().write("\n".join(lines) + "\n", flush=True)


def pytest_configure(config):
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Progress(config))
