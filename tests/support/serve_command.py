"""Runs commands as a user does: in a new process and home folder, with Ray token auth."""

import os
import re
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
    "RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S": "60",
    "RAY_agent_register_timeout_ms": "300000",
    "RAY_gcs_server_port_wait_time_s": "300",
    "RAY_raylet_start_wait_time_s": "300",
    "RAY_worker_register_timeout_seconds": "300",
}
"""Settings that reduce Ray's periodic reports, which use much of an idle service's CPU time, and
that let Ray start on a busy machine."""
LOOPBACK = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_FORK_LOOPBACK": "1"}
"""Ray's single-machine mode, in which it listens on loopback only, and the fork servers' switch for
the gRPC servers of replicas, which ignore that mode."""
THROUGHPUT = "RAY_SERVE_THROUGHPUT_OPTIMIZED"
HAPROXY = "RAY_SERVE_ENABLE_HA_PROXY"
programs = []
"""The current test's programs and those that still run, with their variables and start times."""


def offline_home(folder):
    """Write the file without which Ray queries cloud metadata servers, and return the folder."""
    (folder / "ray_bootstrap_config.yaml").write_text("{}")
    return str(folder)


def own_environment(folder, *, loopback=True):
    """Return a new user's environment, with its home and temporary folder in `folder`.

    Without `loopback`, a Ray that the product has not started listens on all interfaces.
    """
    env = {key: value for key, value in os.environ.items() if not key.startswith("RAY_")} | QUIET
    if loopback:
        env |= LOOPBACK
    if THROUGHPUT in os.environ:  # ops/test-switches runs the core tests in this mode.
        env[THROUGHPUT] = os.environ[THROUGHPUT]
    (folder / "tmp").mkdir(exist_ok=True)
    return env | {"HOME": offline_home(folder), "TMPDIR": str(folder / "tmp"), "RAY_TMPDIR": "/tmp"}


def find_ray_address(folder):
    """Return the address of the cluster whose files are in `folder`. Other tests run theirs."""
    commands = (" ".join(each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline"]))
    return next(
        found[1]
        for c in commands
        if folder in c and (found := re.search(r"--gcs-address=(\S+)", c))
    )


def describe(program):
    """Return a program's command, the end of its output, and its exit status."""
    is_live = isinstance(program, Program)
    status = program.poll() if is_live else program.returncode
    output = ""
    with suppress(OSError):
        output = program.log if is_live else program.stdout[-1000:] + program.stderr
    ending = "still running" if status is None else f"exit status {status}"
    cause = f" ({signal.strsignal(-status)})" if status and status < 0 else ""
    return f"$ {' '.join(map(str, program.args))[:300]}\n{output[-3000:]}\n{ending}{cause}"


def abort(process):
    """End a program that has timed out. With PYTHONFAULTHANDLER, Python prints its stacks."""
    process.send_signal(signal.SIGABRT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(30)
    process.kill()
    process.wait()


def run(arguments, env, *, program=COMMAND):
    words = [*program, *map(str, arguments)]
    start = time.time()
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(words, env=env, **pipes) as process:
        try:
            output = process.communicate(timeout=TEST_TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            abort(process)
            try:
                error.add_note("".join(process.communicate(timeout=5)))
            except subprocess.TimeoutExpired as later:  # A child of the program holds the pipes.
                error.add_note((later.stderr or b"").decode(errors="replace"))
            raise
    done = subprocess.CompletedProcess(words, process.returncode, *output)
    programs.append((done, dict(env or os.environ), start))
    return done


def python(*arguments, env=None):
    """Run Python, assert that it succeeds, and return its standard output."""
    done = run(arguments, env, program=[sys.executable])
    assert done.returncode == 0, f"exit status {done.returncode}\n{done.stderr}"
    return done.stdout


class Program(subprocess.Popen):
    """A process that writes all its output to the file `out` and runs in that file's folder."""

    def __init__(self, words, env, out):
        self.out = out
        with out.open("w") as sink:
            super().__init__(words, env=env, cwd=out.parent, stdout=sink, stderr=sink)
        programs.append((self, dict(env or os.environ), time.time()))

    @property
    def log(self):
        return self.out.read_text(errors="replace")

    def wait_for(self, text):
        end = time.monotonic() + TEST_TIMEOUT_S
        while text not in self.log and self.poll() is None:
            if time.monotonic() > end:
                abort(self)
                raise TimeoutError(f"the program did not print {text!r}:\n{self.log}")
            time.sleep(0.1)
        assert text in self.log, self.log

    def end(self, number=signal.SIGTERM):
        self.send_signal(number)
        try:
            return self.wait(TEST_TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            abort(self)
            error.add_note(self.log)
            raise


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
        try:
            yield node
        finally:
            children = psutil.Process(node.pid).children(True) if node.poll() is None else []
            for each in [*children, node]:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
