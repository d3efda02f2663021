"""Runs commands as a user does: in a new process and home folder, with Ray token auth."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress

import psutil

TEST_TIMEOUT_S = 600.0
"""A timeout that is longer than any startup on an overloaded machine."""
COMMAND = [sys.executable, "-c", "from cluster.cli import main; main()"]
QUIET = {
    "RAY_SERVE_CONTROL_LOOP_INTERVAL_S": "0.25",
    "RAY_SERVE_METRICS_EXPORT_INTERVAL_MS": "2000",
    "RAY_enable_pipe_based_agent_to_parent_health_check": "1",  # see forking/sitecustomize.py
    "RAY_task_events_report_interval_ms": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "none:",  # Ray sends one report even if they are disabled.
    "REPORTER_UPDATE_INTERVAL_MS": "60000",
    "RAY_DASHBOARD_STARTUP_TIMEOUT_S": "300",
}
"""Settings that reduce Ray's periodic reports, which use much of an idle service's CPU time, and
that let Ray start on a busy machine."""


def offline_home(folder):
    """Write the file without which Ray queries cloud metadata servers, and return the folder."""
    (folder / "ray_bootstrap_config.yaml").write_text("{}")
    return str(folder)


def own_environment(folder):
    """Return a new user's environment, with its home and temporary folder in `folder`."""
    env = {key: value for key, value in os.environ.items() if not key.startswith("RAY_")} | QUIET
    (folder / "tmp").mkdir(exist_ok=True)
    return env | {"HOME": offline_home(folder), "TMPDIR": str(folder / "tmp"), "RAY_TMPDIR": "/tmp"}


def run(arguments, env, *, program=COMMAND):
    words = [*program, *map(str, arguments)]
    return subprocess.run(words, env=env, capture_output=True, text=True, timeout=TEST_TIMEOUT_S)


def python(*arguments, env=None):
    """Run Python, assert that it succeeds, and return its standard output."""
    done = run(arguments, env, program=[sys.executable])
    assert done.returncode == 0, done.stderr
    return done.stdout


class Program(subprocess.Popen):
    """A process that writes all its output to the file `out` and runs in that file's folder."""

    def __init__(self, words, env, out):
        self.out = out
        with out.open("w") as sink:
            super().__init__(words, env=env, cwd=out.parent, stdout=sink, stderr=sink)

    @property
    def log(self):
        return self.out.read_text()

    def wait_for(self, text):
        end = time.monotonic() + TEST_TIMEOUT_S
        while text not in self.log and self.poll() is None and time.monotonic() < end:
            time.sleep(0.1)
        assert text in self.log, self.log

    def end(self, number=signal.SIGTERM):
        self.send_signal(number)
        return self.wait(TEST_TIMEOUT_S)


@contextmanager
def started(arguments, env, out, *, says="\nServing ", program=COMMAND):
    """Start a `Program`, wait until it prints `says`, and terminate it after the block."""
    process = Program([*program, *arguments], env, out)
    try:
        process.wait_for(says)
        yield process
    finally:
        process.end()


@contextmanager
def ray_node(arguments, env, out, program):
    """Run `ray start --block`, and then kill its processes. A graceful stop takes half a minute."""
    with started(arguments, env, out, says="Ray runtime started", program=program) as node:
        yield node
        for each in [*psutil.Process(node.pid).children(recursive=True), node]:
            with suppress(psutil.NoSuchProcess):
                each.kill()
