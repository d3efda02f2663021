"""Kills a command at a chosen method call, which is the same point on every machine.

    python -m support.dying MODULE CLASS.METHOD N ARGUMENT...    dies when the N-th call begins

The process sends itself SIGKILL, so nothing is cleaned up and files stay partly written.
"""

import itertools
import os
import signal
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name

TEST_TIMEOUT_S = 900.0


def killed_in(method, call, arguments):
    """Run `reward-cluster ARGUMENTS`, and kill it at the `call`-th call of `method`."""
    where = [method.__module__, method.__qualname__, str(call)]
    command = [sys.executable, "-m", "support.dying", *where, *arguments]
    path = os.pathsep.join([str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH", "")])
    status = subprocess.call(command, env=os.environ | {"PYTHONPATH": path}, timeout=TEST_TIMEOUT_S)
    assert status == -signal.SIGKILL


if __name__ == "__main__":
    from cluster.cli import main

    outer, _, name = sys.argv[2].rpartition(".")
    owner = resolve_name(f"{sys.argv[1]}:{outer}")
    method = getattr(owner, name)
    calls = itertools.count(1)

    def dying(*args, **kwargs):
        if next(calls) == int(sys.argv[3]):
            os.kill(os.getpid(), signal.SIGKILL)
        return method(*args, **kwargs)

    setattr(owner, name, dying)
    main(sys.argv[4:])
