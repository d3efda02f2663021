"""A file that keeps a generation server's responses as they arrive, so that they survive a kill."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from cluster.data.files.jsonl import to_json_line
from cluster.rlhf.policy import Sample


class ResponseLog:
    """The responses to a list of requests, by the request's index.

    Attributes:
        samples: The responses so far, including those that an earlier run stored.
    """

    def __init__(
        self, samples: dict[int, Sample], file: BinaryIO | None = None, new_header: bytes = b""
    ) -> None:
        self.samples = samples
        self._file = file
        self._new_header = new_header

    def add(self, index: int, sample: Sample) -> None:
        self.samples[index] = sample
        if self._file is None:
            return
        if self._new_header:  # Until now, undoing a mistyped setting would restore the responses.
            self._file.truncate(0)
            self._file.write(self._new_header)
            self._new_header = b""
        row = {"index": index, "text": sample.text, "finished": sample.finished}
        self._file.write(to_json_line(row).encode())
        self._file.flush()


@contextmanager
def open_response_log(path: Path, digest: str) -> Iterator[ResponseLog]:
    """Open the log at `path` to add to it. With another `digest`, the first response replaces it.

    `digest` must cover everything that the responses depend on.
    """
    header = to_json_line({"requests": digest}).encode()
    samples, size = _read(path, header)
    with path.open("ab") as file:
        if size:
            file.truncate(size)
        yield ResponseLog(samples, file, b"" if size else header)


def has_responses(path: Path) -> bool:
    """Return whether the log at `path` exists and holds more than its header."""
    if not path.exists():
        return False
    with path.open("rb") as lines:
        lines.readline()
        return bool(lines.readline())


def _read(path: Path, header: bytes) -> tuple[dict[int, Sample], int]:
    """Return the stored responses, and the number of bytes up to the first damaged line."""
    samples: dict[int, Sample] = {}
    if not path.exists():
        return samples, 0
    with path.open("rb") as lines:
        if lines.readline() != header:
            return samples, 0
        size = len(header)
        for line in lines:
            if not line.endswith(b"\n"):
                break
            try:
                row = json.loads(line)
            except ValueError:  # The file is not synced, so a machine's crash can leave a gap.
                break
            samples[row["index"]] = Sample(row["text"], row["finished"], ())
            size += len(line)
    return samples, size
