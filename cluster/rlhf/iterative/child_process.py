"""A subprocess that exits with its parent, even if the parent is killed.

`ChildProcess` runs this module as a supervisor between the parent and the command. The supervisor
waits until the command exits or its own standard input is closed, either by `terminate` or by the
operating system when the parent dies. It then terminates the command and all its descendants.
Otherwise, a killed run or a crashed server would leave processes on the GPU that block a resume.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Event, Thread

LOG_TAIL_CHARS = 1500
"""Number of log characters that an error message quotes."""
KILL_GRACE_S = 10.0
"""Seconds that a process has to exit after SIGTERM before it gets SIGKILL."""
PR_SET_CHILD_SUBREAPER = 36
"""The `prctl` option that makes a process the parent of its orphaned descendants (Linux)."""


class ChildProcess:
    """A running command whose output is appended to the file `log`."""

    def __init__(self, command: Sequence[str], log: Path) -> None:
        self._log = log
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("ab") as output:
            self._start = output.tell()
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, *command],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C goes to the parent, which stops the command.
            )

    @property
    def status(self) -> int | None:
        """The exit status, or None while the command runs."""
        return self._process.poll()

    def lines(self) -> Iterator[str]:
        """Yield each line of output until the command exits."""
        with self._log.open(errors="replace") as log:
            log.seek(self._start)
            ended = False
            line = ""
            while not ended:
                ended = self.status is not None
                while part := log.readline():
                    line += part
                    if line.endswith("\n"):
                        yield line.rstrip("\n")
                        line = ""
                time.sleep(0.0 if ended else 0.2)

    def log_tail(self) -> str:
        """Return the log's path and the end of the command's output, for an error message."""
        with self._log.open(errors="replace") as log:
            log.seek(self._start)
            return f"see {self._log}, which ends with:\n{log.read()[-LOG_TAIL_CHARS:].strip()}"

    def terminate(self) -> None:
        """Terminate the command and all its descendants."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        self._process.wait()


def main() -> None:
    """Run the command in `sys.argv`, and end its process tree when it or the parent exits."""
    import psutil

    _adopt_orphans()
    command = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL)
    stop = Event()
    exit_code = [0]

    def wait_for_parent() -> None:
        while os.read(0, 1):  # `sys.stdin` must not be in use at interpreter shutdown.
            pass
        stop.set()

    def wait_for_command() -> None:
        with suppress(ChildProcessError):  # No child is left.
            while True:
                process, status = os.wait()  # Also reaps adopted processes.
                if process == command.pid:
                    exit_code[0] = os.waitstatus_to_exitcode(status)
                    stop.set()

    for wait in (wait_for_parent, wait_for_command):
        Thread(target=wait, daemon=True).start()
    stop.wait()
    while descendants := psutil.Process().children(recursive=True):
        for one in descendants:
            with suppress(psutil.NoSuchProcess):
                one.terminate()
        for one in psutil.wait_procs(descendants, KILL_GRACE_S)[1]:
            with suppress(psutil.NoSuchProcess):
                one.kill()
    [status] = exit_code
    sys.exit(status if status >= 0 else 128 - status)  # Shell convention for signals.


def _adopt_orphans() -> None:
    """Adopt orphaned descendants, such as the workers of a crashed server. Linux only."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


if __name__ == "__main__":
    main()
