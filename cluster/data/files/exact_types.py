"""Infers the Arrow type that holds JSON values exactly.

Arrow's own inference gives an object the keys of all others as nulls, and makes 3 a float if 0.5 is
nearby. A chat template would render both. Here, the innermost place at which values differ in their
type, keys or order of keys gets Arrow's JSON type.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from typing import Any

import pyarrow as pa

from cluster.data.files.arrow_rows import TOOL_KEYS

Shape = Any
"""None for null, a scalar's class, a list or dict of shapes, or `object` for JSON."""
_SCALARS = {None: pa.null(), bool: pa.bool_(), int: pa.int64(), float: pa.float64(), str: pa.utf8()}
_MAX_DEPTH = 16
"""Arrow cannot read a schema of any depth."""


def widen(shape: Shape, name: str, values: Iterable[Any]) -> Shape:
    """Return the shape of a column that has `shape` so far, and also holds `values`."""
    return reduce(_merge, (_find_shape(value, name in TOOL_KEYS, 0) for value in values), shape)


def to_arrow(shape: Shape) -> Any:
    """Return the Arrow type of a shape."""
    if isinstance(shape, list):
        return pa.list_(to_arrow(shape[0]))
    if isinstance(shape, dict):
        return pa.struct({key: to_arrow(item) for key, item in shape.items()})
    return pa.json_() if shape is object else _SCALARS[shape]


def _find_shape(value: Any, is_tool: bool, depth: int) -> Shape:
    if value is None:
        return None
    if depth == _MAX_DEPTH:
        return object
    if isinstance(value, list):
        return [reduce(_merge, (_find_shape(item, is_tool, depth + 1) for item in value), None)]
    if isinstance(value, dict):
        # Parquet has no empty struct, and readers take a null in a tool's struct for padding.
        if not value or (is_tool and None in value.values()):
            return object
        return {
            key: _find_shape(item, is_tool or key in TOOL_KEYS, depth + 1)
            for key, item in value.items()
        }
    return object if isinstance(value, int) and value.bit_length() > 63 else type(value)


def _merge(first: Shape, second: Shape) -> Shape:
    if first is None or second is None:
        return second if first is None else first
    if isinstance(first, list) and isinstance(second, list):
        return [_merge(first[0], second[0])]
    if isinstance(first, dict) and isinstance(second, dict) and list(first) == list(second):
        return {key: _merge(item, second[key]) for key, item in first.items()}
    return first if first is second else object
