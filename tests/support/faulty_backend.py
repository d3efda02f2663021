"""Four ways in which a backend fails, and a reward function that calls such a backend."""

import os
import random
from pathlib import Path

SAMPLE = "the suspect"


class GatewayError(Exception):
    status = 502


def fails(backend, text, n_earlier, n_outage=1):
    """Return whether a call fails. One that `recovers` does so after `n_outage` calls."""
    if backend == "sample":
        return SAMPLE in text
    if backend == "recovers":
        return n_earlier < n_outage
    if backend == "random":
        return n_earlier == 0 or random.Random(n_earlier).random() < 0.5
    return True


def grade(response, failure, backend, log):
    """Succeed until the file `log` exists, and then count each call in it."""
    path = Path(log)
    if not path.exists():
        return 7
    calls = path.read_text()
    path.write_text(calls + ".")
    if not fails(backend, response, len(calls)):
        return 7
    if failure == "crash":
        os._exit(1)
    raise {"value": ValueError, "recursion": RecursionError, "gateway": GatewayError}[failure]
