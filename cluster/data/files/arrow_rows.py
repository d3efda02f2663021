"""Converts Arrow tables to rows, with the values of Arrow's JSON type decoded.

`datasets` uses that type for values of mixed shapes, such as messages with different keys. Only the
schema says which strings are JSON, so a text that looks like JSON stays text.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from cluster.data.files.jsonl import BrokenRow, RawRow
from cluster.data.trainer_messages import without_nulls
from cluster.errors import ConfigError, InvalidInput, install_hint

PARQUET = b"PAR1"
ARROW_STREAM = b"\xff\xff\xff\xff"
JSON_TYPE = "arrow.json"
TOOL_KEYS = ("tools", "tool_calls")
_BATCH_ROWS = 64
"""Few, because rows may hold images or long episodes."""
Decoder = Callable[[Any], Any]


def read_batches(name: str, data: Any, kind: str) -> Iterator[RawRow]:
    """Yield the rows of a "Parquet" file or an "Arrow" stream. Memory does not grow with it."""
    try:
        from pyarrow import ArrowException, ipc
        from pyarrow.parquet import ParquetFile
    except ImportError:
        raise ConfigError(
            f"reading {kind} requires the `pyarrow` package: {install_hint('data')}"
        ) from None
    try:
        if kind == "Arrow":
            batches = ipc.open_stream(data)
            schema = batches.schema
        else:
            file = ParquetFile(data, buffer_size=2**20, pre_buffer=False)
            batches = file.iter_batches(_BATCH_ROWS, use_threads=False)
            schema = file.schema_arrow
        decode = build_row_decoder(schema)
        for batch in batches:
            # Nulls inside JSON values are the data's own, so they are decoded last.
            for row in map(drop_tool_nulls, batch.to_pylist()):
                try:
                    yield decode(row)
                except InvalidInput as error:
                    yield BrokenRow(0, repr(row), error.message)
    except (ArrowException, ValueError, OverflowError) as error:
        raise InvalidInput(f"cannot read the {kind} file {name}: {error}") from error


def drop_tool_nulls(value: Any) -> Any:
    """Remove null fields from the tools and tool calls of a row.

    Arrow tables add a null for each field that only other rows have, and a chat template would
    render those nulls.
    """
    if isinstance(value, dict):
        return {
            key: without_nulls(item) if key in TOOL_KEYS else drop_tool_nulls(item)
            for key, item in value.items()
        }
    return [drop_tool_nulls(item) for item in value] if isinstance(value, list) else value


def build_row_decoder(schema: Any) -> Callable[[dict[str, Any]], dict[str, Any]]:
    """Return a function that decodes a row of `to_pylist`. It raises InvalidInput for bad JSON."""
    decoders = {field.name: decoder for field in schema if (decoder := _build_decoder(field))}

    def decode(row: dict[str, Any]) -> dict[str, Any]:
        decoded = dict(row)
        for name, decoder in decoders.items():
            try:
                decoded[name] = _apply(decoder, row[name])
            except (ValueError, RecursionError) as error:
                raise InvalidInput(
                    f"`{name}` has Arrow's JSON type, but is not valid JSON ({error}); write the "
                    "row again"
                ) from None
        return decoded

    return decode


def _build_decoder(field: Any) -> Decoder | None:
    """Return the decoder of a field's values, or None if its type has no JSON."""
    import pyarrow as pa

    kind = field.type
    if getattr(kind, "extension_name", "") == JSON_TYPE:
        return json.loads
    if pa.types.is_struct(kind):
        members = {each.name: decoder for each in kind if (decoder := _build_decoder(each))}
        return partial(_decode_struct, members) if members else None
    if pa.types.is_map(kind):
        item = _build_decoder(kind.item_field)
        return item and (lambda pairs: [(key, _apply(item, value)) for key, value in pairs])
    element = _build_decoder(kind.value_field) if hasattr(kind, "value_field") else None
    return element and (lambda values: [_apply(element, value) for value in values])


def _decode_struct(members: dict[str, Decoder], value: dict[str, Any]) -> dict[str, Any]:
    return {name: _apply(members.get(name), item) for name, item in value.items()}


def _apply(decoder: Decoder | None, value: Any) -> Any:
    return value if decoder is None or value is None else decoder(value)
