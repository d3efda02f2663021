"""Carries rewards from the subprocess that runs a rule or reward function to its parent.

The subprocess sends each result immediately, so the parent knows which response made it hang or
crash. The parent reads several at a time, because waking up for each one costs more than a cheap
rule does.
"""

from __future__ import annotations

import os
import pickle
import select
import struct
import time
from typing import Any

_HEADER = struct.Struct("!I")
_READ_BYTES = 2**16
_LINGER_S = 0.002


def send_result(fd: int, value: Any) -> None:
    """Write `value` to the pipe `fd` as a length-prefixed pickle."""
    body = pickle.dumps(value)
    data = _HEADER.pack(len(body)) + body
    while data:
        data = data[os.write(fd, data) :]


class ResultReader:
    """Reads from the pipe `fd` the results that a reward subprocess wrote with `send_result`."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._buffer = bytearray()
        self._poller = select.poll()
        self._poller.register(fd, select.POLLIN)

    def read(self, timeout_s: float, linger: bool = False) -> Any:
        """Return the next result from the subprocess that runs the rule or reward function.

        Args:
            timeout_s: How long to wait for data.
            linger: Whether to pause briefly so that several results can be read at once. Set it
                when many more are expected.

        Raises:
            TimeoutError: No data arrived in time. Reading can be resumed.
            EOFError: The worker has closed the pipe.
        """
        while len(self._buffer) < (end := self._get_frame_size()):
            if not self._poller.poll(1000 * max(0.0, timeout_s)):
                raise TimeoutError
            if linger:
                time.sleep(_LINGER_S)
            if not (data := os.read(self._fd, _READ_BYTES)):
                raise EOFError
            self._buffer += data
        body = self._buffer[_HEADER.size : end]
        del self._buffer[:end]
        return pickle.loads(body)

    def _get_frame_size(self) -> int:
        if len(self._buffer) < _HEADER.size:
            return _HEADER.size
        return _HEADER.size + int(_HEADER.unpack_from(self._buffer)[0])
