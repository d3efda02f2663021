"""`reward-cluster demo` sends no outbound requests for a user who has configured nothing."""

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from support.network_namespace import loopback_only, unavailable_reason
from support.serve_command import COMMAND

GUARD = Path(__file__).resolve().parents[1] / "support" / "outbound_guard"
TIMEOUT_S = 500
# Everything else is dropped. The suite's RAY_*, HF_* and XDG_* variables or a proxy would hide
# requests and files, and the fork server would run Ray's processes outside the namespace.
INHERITED = ("PATH", "LANG", "LD_LIBRARY_PATH", "OMP_NUM_THREADS")
# This call only parses an address that is reserved for documentation. It never sends anything.
NUMERIC_LOOKUP = "import socket; socket.getaddrinfo('192.0.2.1', 80, flags=socket.AI_NUMERICHOST)"


@pytest.fixture
def short_tmp_path():
    """A temporary directory whose path is short enough for Ray's Unix sockets."""
    with TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as directory:
        yield Path(directory)


def run_guarded(command, logs, **variables):
    """Run `command` in a namespace with the outbound guard. Return its exit status and output."""
    logs.mkdir()
    env = {name: os.environ[name] for name in INHERITED if name in os.environ}
    env |= {"PYTHONPATH": GUARD, "OUTBOUND_GUARD_LOGS": logs, **variables}
    output = logs / "output.txt"
    with output.open("w") as sink:
        streams = {"stdin": subprocess.DEVNULL, "stdout": sink, "stderr": sink}
        process = subprocess.run(
            loopback_only(command), env=env, cwd=logs, timeout=TIMEOUT_S, **streams
        )
    return process.returncode, output.read_text()


def read_log(path):
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


@pytest.mark.ray
def test_the_demo_sends_no_outbound_requests(tmp_path, short_tmp_path):
    if reason := unavailable_reason():
        pytest.skip(f"cannot create a network namespace ({reason})")
    home = tmp_path / "home"
    check_logs = tmp_path / "self-check"
    logs = tmp_path / "demo"
    home.mkdir()

    _, output = run_guarded([sys.executable, "-c", NUMERIC_LOOKUP], check_logs, HOME=home)
    assert "outbound guard rejected" in output
    assert [entry["host"] for entry in read_log(check_logs / "rejected.jsonl")] == ["192.0.2.1"]

    status, output = run_guarded(
        [*COMMAND, "demo"],
        logs,
        HOME=home,
        TMPDIR=short_tmp_path,
        RAY_TMPDIR=short_tmp_path,
        CUDA_VISIBLE_DEVICES="",  # GPU libraries keep caches in the home directory.
    )
    assert read_log(logs / "rejected.jsonl") == []
    assert status == 0, output
    assert "30 of 30 responses scored by tiny" in output

    # Ray names each worker's log after its process id, which gives an independent list of workers.
    worker_logs = short_tmp_path.glob("ray/session_latest/logs/python-core-worker-*.log")
    workers = {int(path.stem.rpartition("_")[2].partition(".")[0]) for path in worker_logs}
    loaded = read_log(logs / "loaded.jsonl")
    assert len(workers) >= 4  # Serve's controller, the replica, the batcher and the client actor
    assert workers <= {entry["pid"] for entry in loaded if entry["program"] == "default_worker.py"}
    assert {"log_monitor.py", "agent.py"} <= {entry["program"] for entry in loaded}

    # The demo writes only Ray's token and, on some CPUs, compiled kernels. In particular, it does
    # not silence Ray by creating ~/ray_bootstrap_config.yaml.
    files = {path.relative_to(home) for path in home.rglob("*") if not path.is_dir()}
    kernels = {path for path in files if path.match(".cache/reward-cluster/*.so")}
    assert files - kernels == {Path(".ray/auth_token")}
