"""Runs this process's program in the fork server if it matches `PROGRAMS`; see fork_server.py.

This process then acts as a proxy: it forwards signals and exits with the program's status.
"""

import contextlib
import fcntl
import json
import os
import re
import signal
import socket
import sys
import zlib

PROGRAMS = re.compile(
    r"\S*/ray/\S*/(default_worker|monitor|log_monitor|dashboard|agent/main)\.py"
    r"|\S*/fork_server\.py ray"
    r"|\S*/(two_processes|test_restart)\.py"
    r"|-c (from cluster\.cli import main|import glob, torch)"
    r"|-m cluster\.lab\.bench\.openrlhf_server"
    r"|-m (accelerate\.commands\.launch|cluster\.rlhf\.iterative\.stage_training|cluster train)"
    r"|-m support\.dying"
)
READ_AT_IMPORT = {
    "base": ("HF_HUB_", "OMP_NUM_THREADS"),
    "ray": ("HF_HUB_", "OMP_NUM_THREADS", "RAY_"),
}
"""Prefixes of the variables that libraries read at import. Each set of values needs a server."""


def connect(folder, kind):
    """Connect to the server for this interpreter and environment, and start it if necessary."""
    names = READ_AT_IMPORT[kind]
    variables = sorted(each for each in os.environ.items() if each[0].startswith(names))
    path = os.path.join(folder, str(zlib.crc32(repr((sys.prefix, variables)).encode())))
    with open(f"{path}.log", "a") as log:
        fcntl.lockf(log, fcntl.LOCK_EX)
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if connection.connect_ex(path):
            import subprocess  # lazy, because every Python process of the tests loads this file

            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
                listener.bind(path)
                listener.listen()
                server = os.path.join(os.path.dirname(__file__), "fork_server.py")
                streams = {"stdin": listener, "stdout": log, "stderr": log}
                subprocess.Popen([sys.executable, "-u", server, kind], process_group=0, **streams)
            connection.connect(path)
    return connection


def hand_over(connection, words):
    start = {"words": words, "cwd": os.getcwd(), "path": sys.path, "variables": dict(os.environ)}
    socket.send_fds(connection, [json.dumps(start).encode()], [0, 1, 2])
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: connection.send(b"%d" % number))
    status = int(connection.recv(16) or 1)
    if status < 0:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


words = sys.orig_argv[2:] if sys.orig_argv[1:2] == ["-u"] else sys.orig_argv[1:]
if (folder := os.environ.get("FORK_SERVERS")) and PROGRAMS.match(" ".join(words)):
    hand_over(connect(folder, "ray" if "default_worker" in words[0] else "base"), words)
