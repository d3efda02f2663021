"""The release stamp: the processes of a service exchange messages only within one release.

A message is a line with the sender's release, and then a pickle. The receiver reads that line
first, so the classes in a message may change freely between releases. Two releases meet during
every upgrade in place, so the error for a mismatch is retried.

Probes (`state/probes.py`) have no stamp, because they must also describe a service that is being
upgraded. They compute no reward, and a reply that cannot be read counts as none.
"""

from __future__ import annotations

import io
import pickle
import re
from typing import Any, TypeGuard

from cluster import __version__
from cluster.errors import NotReady

_STAMP = f"release {__version__}\n".encode()
_ANY_STAMP = re.compile(rb"release (\S+)\n")


def to_bytes(value: Any) -> bytes:
    """Serialize a value for another process of the service."""
    buffer = io.BytesIO()  # Adding the stamp to a finished pickle would copy it.
    buffer.write(_STAMP)
    pickle.dump(value, buffer, pickle.HIGHEST_PROTOCOL)
    return buffer.getvalue()


def from_bytes(data: bytes | bytearray) -> Any:
    """Unpickle the output of `to_bytes`. Use it only for data from a process of the service.

    Raises:
        NotReady: The message is from another release.
    """
    if not data.startswith(_STAMP):
        stamp = _ANY_STAMP.match(data)
        sender = stamp[1].decode() if stamp else "an earlier release"
        raise make_mismatch_error(__version__, sender)
    return pickle.loads(memoryview(data)[len(_STAMP) :])


def is_other_release(error: object) -> TypeGuard[NotReady]:
    """Return whether `error` is the one that `from_bytes` raises."""
    return isinstance(error, NotReady) and error.kind == "other_release"


def make_mismatch_error(receiver: str, sender: str) -> NotReady:
    """Return the error for a call between processes of these two releases."""
    return NotReady(
        f"a process of the service runs reward-cluster {receiver}, but was called by one that "
        f"runs {sender}. During an upgrade, this passes. Otherwise, install one release on all "
        "nodes and run `reward-cluster serve` again, or replace the job's client actor by calling "
        "`disconnect`",
        kind="other_release",
    )


class StampedQueries:
    """Lets a deployment's methods without arguments be called with stamped messages."""

    async def query(self, method: bytes) -> bytes:
        """Call the method with this serialized name, and return its serialized result."""
        call = getattr(self, from_bytes(method))
        return to_bytes(await call())
