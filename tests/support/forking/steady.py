"""Removes two causes of rare failures from each Python process of the tests that imports it."""

import functools
import os
import subprocess
import sys
from importlib.machinery import SourceFileLoader

write_bytecode = SourceFileLoader.set_data
start_process = subprocess.Popen.__init__


def write_unless_temporary(self, path, data, **options):
    """Python takes the cache for a file that is rewritten with the same size within a second."""
    is_a_release = "/cluster/" in path  # Many processes import it, and no test edits it in place.
    if "/pytest-of-" not in path or is_a_release:
        write_bytecode(self, path, data, **options)


@functools.wraps(start_process)
def start_after_fork_server(self, args, *others, **options):
    # A new fork server's imports can exceed the fixed 15 s that a raylet waits for its agents.
    if isinstance(args, list) and str(args[0]).endswith("/raylet/raylet"):
        env = (options.get("env") or os.environ) | {"RAY_NODE_ID": "", "RAY_RAYLET_PID": ""}
        subprocess.run([sys.executable, "-c", "'wait for the server'"], env=env)
    start_process(self, args, *others, **options)


SourceFileLoader.set_data = write_unless_temporary
subprocess.Popen.__init__ = start_after_fork_server
