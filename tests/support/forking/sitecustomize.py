"""Runs this process's program in the fork server if it matches `PROGRAMS`; see fork_server.py.

This process then acts as a proxy: it forwards signals and exits with the program's status.
"""

import contextlib
import fcntl
import gc
import json
import os
import re
import signal
import socket
import sys
import zlib

PROGRAMS = {
    "base": (
        r"\S*/\w+_processes\.py"
        r"|-c import glob, torch"
        r"|-m cluster\.lab\.bench\.openrlhf_server"
        r"|-m (accelerate\.commands\.launch|cluster\.rlhf\.iterative\.stage_training|cluster train)"
        r"|-m support\.dying"
    ),
    "ray": (
        r"\S*/ray/\S*/(monitor|log_monitor|dashboard|agent/main)\.py"
        r"|\S*/(bin/reward-cluster(?! run )|test_restart\.py|released_trainer\.py)"
        r"|-c from cluster\.cli import main"
        r"|-c 'wait for the server'"
    ),
    "worker": r"\S*/ray/\S*/default_worker\.py",
}
"""The programs that each kind of server runs."""
# By default, this agent exits if its parent is not the raylet.
if os.environ.get("RAY_enable_pipe_based_agent_to_parent_health_check") == "1":  # noqa: SIM112
    PROGRAMS["ray"] += r"|\S*/ray/dashboard/agent\.py"

FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGABRT)
READ_BY_LIBRARIES = ("HF_HOME", "HF_HUB_", "OMP_NUM_THREADS")
READ_AT_IMPORT = {
    "base": READ_BY_LIBRARIES,
    "ray": (*READ_BY_LIBRARIES, "CUDA_", "RAY_"),
    "worker": (*READ_BY_LIBRARIES, "CUDA_", "RAY_", "PYTHONPATH"),
}
"""Prefixes of the variables that libraries read at import. Each set of values needs a server."""
READ_LATER = {
    "base": (),
    "ray": ("RAY_ADDRESS", "RAY_TMPDIR", "RAY_NODE_ID", "RAY_RAYLET_PID"),
    "worker": (),
}
"""Variables whose values need no separate server, so that clusters share one. Workers have none,
because their native code keeps the job id and the raylet's pid from the import."""


def connect(folder, kind):
    """Connect to the server for this interpreter and environment, and start it if necessary."""
    variables = sorted(
        (name, "" if name in READ_LATER[kind] else value)
        for name, value in os.environ.items()
        if name.startswith(READ_AT_IMPORT[kind])
    )
    path = os.path.join(folder, f"{kind}-{zlib.crc32(repr((sys.prefix, variables)).encode())}")
    with open(f"{path}.log", "a") as log:
        fcntl.lockf(log, fcntl.LOCK_EX)
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if connection.connect_ex(path):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
                listener.bind(path)
                listener.listen()
                start_server(folder, kind, listener, log)
            connection.connect(path)
    return connection


def start_server(folder, kind, listener, log):
    words = [os.path.join(os.path.dirname(__file__), "fork_server.py"), kind]
    if kind == "base":
        import subprocess  # lazy, because every Python process of the tests loads this file

        streams = {"stdin": listener, "stdout": log, "stderr": log}
        subprocess.Popen([sys.executable, "-u", *words], process_group=0, **streams)
        return
    # The new server inherits this connection, so it outlives this process and its Ray cluster.
    with connect(folder, "base") as base:
        request_fork(base, words, [each.fileno() for each in (listener, log, log, base)])


def request_fork(connection, words, descriptors):
    start = {"words": words, "cwd": os.getcwd(), "path": sys.path, "variables": dict(os.environ)}
    socket.send_fds(connection, [json.dumps(start).encode()], descriptors)


def hand_over(connection, words):
    request_fork(connection, words, [0, 1, 2])
    for number in FORWARDED:
        signal.signal(number, lambda number, _: connection.send(b"%d" % number))
    status = int(connection.recv(16) or 1)
    if status < 0:
        for number in FORWARDED:
            signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


words = sys.orig_argv[2:] if sys.orig_argv[1:2] == ["-u"] else sys.orig_argv[1:]
if folder := os.environ.get("FORK_SERVERS"):
    gc.set_threshold(10_000)  # At the default of 700, imports spend much of their time collecting.
    for kind, pattern in PROGRAMS.items():
        if re.match(pattern, " ".join(words)):
            hand_over(connect(folder, kind), words)

sys.path.insert(0, os.path.dirname(__file__))  # The trainers' sitecustomize runs this file by path.
import steady  # noqa: E402, F401

del sys.path[0]
