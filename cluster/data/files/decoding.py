"""Decompression and decoding of input files. Both stream, and a bad byte costs only its row."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import json
import lzma
import zlib
from collections.abc import Callable
from pathlib import PurePath
from typing import Any, TextIO

from cluster.data.files.jsonl import BrokenRow
from cluster.errors import ConfigError, install_hint

READ_ERRORS = (OSError, EOFError, zlib.error, lzma.LZMAError)
_BLOCK_BYTES = 2**16
_TRUNCATED = "the compressed file is truncated; download it again"
_MARK = 0xDC00
"""A bad byte is decoded as this surrogate plus its value, which no valid text contains."""
_MARK_BAD_BYTES = "cluster.mark_bad_bytes"
_ESCAPES = {_MARK + byte: f"\\x{byte:02x}" for byte in range(256)}


class _JoinedStreams(io.RawIOBase):
    """The content of consecutive xz or bzip2 streams.

    Python's own readers end without an error at padding, or at a later stream that starts badly.
    """

    def __init__(self, make_decompressor: Callable[[], Any], data: Any) -> None:
        self._make_decompressor = make_decompressor
        self._data = data
        self._stream = make_decompressor()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        content = b""
        while not content:
            block = b""
            if self._stream.eof:
                if not (block := self._skip_padding()):
                    return 0
                self._stream = self._make_decompressor()
            elif self._stream.needs_input and not (block := self._data.read(_BLOCK_BYTES)):
                raise EOFError(_TRUNCATED)
            content = self._stream.decompress(block, len(buffer))
        buffer[: len(content)] = content
        return len(content)

    def _skip_padding(self) -> bytes:
        rest: bytes = self._stream.unused_data.lstrip(b"\0")
        while not rest and (block := self._data.read(_BLOCK_BYTES)):
            rest = block.lstrip(b"\0")
        return rest


class _ZstdStream(io.RawIOBase):
    """The content of a zstd file. pyarrow's errors differ only in their text."""

    def __init__(self, data: Any) -> None:
        try:
            import pyarrow
        except ImportError:
            raise ConfigError(
                f"reading zstd files requires the `pyarrow` package: {install_hint('data')}"
            ) from None
        self._stream = pyarrow.CompressedInputStream(data, "zstd")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            return int(self._stream.readinto(buffer))
        except OSError as error:
            if "Truncated" in str(error):
                raise EOFError(_TRUNCATED) from error
            if "too much memory" in str(error):
                raise _LongWindowError(
                    "it was compressed with a long window; decompress it with `zstd -d --long=31`"
                ) from error
            raise


class _LongWindowError(OSError):
    """A zstd frame needs a larger window than pyarrow allows."""


DECOMPRESSORS: dict[str, Callable[[Any], Any]] = {
    ".gz": gzip.open,
    ".bz2": lambda data: io.BufferedReader(_JoinedStreams(bz2.BZ2Decompressor, data)),
    ".xz": lambda data: io.BufferedReader(_JoinedStreams(lzma.LZMADecompressor, data)),
    **dict.fromkeys((".zst", ".zstd"), lambda data: io.BufferedReader(_ZstdStream(data))),
}


def decompress(name: str, data: Any) -> Any:
    """Return the content of a buffered stream. The suffix of `name` says how it is compressed.

    Reading raises EOFError where the file is cut, and another of `READ_ERRORS` where it is damaged.
    """
    suffix = PurePath(name).suffix
    if suffix.lower() not in DECOMPRESSORS:
        return data
    content = DECOMPRESSORS[suffix.lower()](data)
    try:
        content.peek(1)
    except (EOFError, _LongWindowError):
        raise
    except READ_ERRORS as error:
        raise OSError(
            f"{error}. If it is not compressed that way, remove {suffix} from its name"
        ) from error
    return content


def decode(data: Any) -> TextIO:
    """Return the text of a buffered stream in UTF-8, UTF-16 or UTF-32, with its line endings."""
    return io.TextIOWrapper(data, json.detect_encoding(data.peek(4)), _MARK_BAD_BYTES, newline="")


def _mark_bad_bytes(error: Any) -> tuple[str, int]:
    # Python's `surrogateescape` fails on bytes below 128, which a bad unit of UTF-16 may have.
    return "".join(chr(_MARK + byte) for byte in error.object[error.start : error.end]), error.end


codecs.register_error(_MARK_BAD_BYTES, _mark_bad_bytes)


def _find_bad_byte(text: str) -> int | None:
    """Return the first byte that `decode` could not read in this part of its text."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        return ord(text[error.start]) - _MARK
    return None


def reject_bad_bytes(text: str) -> BrokenRow | None:
    """Return the error of a row whose text has a bad byte, or None if it has none."""
    if text.isascii() or (byte := _find_bad_byte(text)) is None:
        return None
    reason = f"the row is not UTF-8 (byte {byte:#04x}); save the file as UTF-8"
    return BrokenRow(0, text.translate(_ESCAPES), reason)
