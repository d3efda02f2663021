"""KServe v2 tensors, encoded as JSON or as binary data after a JSON header.

A binary body starts with a JSON object of `Inference-Header-Content-Length` bytes. The data of the
inputs that have a `binary_data_size` follows, in their order. Each BYTES element is a 4-byte
little-endian length followed by the bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from math import prod
from typing import Any

import numpy as np
from pydantic_core import to_json

from cluster.errors import InvalidInput
from cluster.serving.http.dialects.endpoint import (
    Body,
    Content,
)
from cluster.serving.http.json_body import parse_object

HEADER_LENGTH = "Inference-Header-Content-Length"
_NUMPY_DTYPES = {"INT64": "<i8", "BOOL": "?"}
"""The NumPy dtype of each input datatype other than BYTES."""


@dataclass(frozen=True, slots=True)
class Tensor:
    """An input tensor, with its elements in row-major order."""

    name: str
    shape: tuple[int, ...]
    data: Sequence[Any] | np.ndarray[Any, Any]


def decode_infer_body(content: bytes, headers: Mapping[str, str]) -> Body:
    """Parse a request body and attach each input's binary data as `data`.

    Raises:
        InvalidInput: The header or the sizes do not match the body.
    """
    header_length = headers.get(HEADER_LENGTH)
    if header_length is None:
        return parse_object(content)
    if not (
        header_length.isdecimal() and len(header_length) < 20 and int(header_length) <= len(content)
    ):
        raise InvalidInput(
            f"{HEADER_LENGTH} must be the size of the JSON header in bytes, and at most the body "
            f"size of {len(content)}"
        )
    body = parse_object(content[: int(header_length)])
    return {**body, "inputs": _attach_binary_data(body.get("inputs"), content, int(header_length))}


def _attach_binary_data(inputs: Any, content: bytes, start: int) -> Any:
    filled: list[Any] = []
    for each in inputs if isinstance(inputs, list) else ():
        parameters = each.get("parameters") if isinstance(each, dict) else None
        size = parameters.get("binary_data_size") if isinstance(parameters, dict) else None
        if size is None:
            filled.append(each)
            continue
        if type(size) is not int or not 0 <= size <= len(content) - start:
            raise InvalidInput(
                "an input's `binary_data_size` is not a non-negative integer, or exceeds the "
                "rest of the body"
            )
        filled.append({**each, "data": content[start : start + size]})
        start += size
    if start != len(content):
        raise InvalidInput(
            f"{len(content) - start} bytes of the body belong to no input; check each input's "
            "`binary_data_size`"
        )
    return filled


def parse_tensors(value: Any, datatypes: Mapping[str, str]) -> dict[str, Tensor]:
    """Parse the input tensors by name. `datatypes` lists the allowed inputs.

    Raises:
        InvalidInput: An input is unknown, repeated or malformed.
    """
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        raise InvalidInput("`inputs` must be a list of tensors {name, shape, datatype, data}")
    by_name: dict[str, Tensor] = {}
    for each in value:
        name = each.get("name")
        if not isinstance(name, str) or name not in datatypes:
            raise InvalidInput(
                f"unknown input {str(name)[:40]!a}; the model's inputs are {', '.join(datatypes)}"
            )
        if name in by_name:
            raise InvalidInput(f"the input {name} appears twice")
        by_name[name] = _parse_tensor(name, each, datatypes[name])
    return by_name


def _parse_tensor(name: str, spec: Mapping[str, Any], datatype: str) -> Tensor:
    if spec.get("datatype") != datatype:
        raise InvalidInput(f"the input {name} must have the datatype {datatype}")
    shape = spec.get("shape")
    data = spec.get("data")
    if (
        not isinstance(shape, list)
        or len(shape) not in (1, 2)
        or any(type(n) is not int or n < 0 for n in shape)
    ):
        raise InvalidInput(
            f"the input {name} must have a shape of one or two non-negative integers"
        )
    if isinstance(data, bytes):
        elements = (
            _decode_strings(name, data)
            if datatype == "BYTES"
            else _decode_numbers(name, data, datatype)
        )
    elif isinstance(data, list):
        elements = _flatten(data)
    else:
        raise InvalidInput(f"the input {name} has neither JSON `data` nor binary data")
    if prod(shape) != len(elements):
        raise InvalidInput(f"the number of elements of the input {name} does not match its shape")
    return Tensor(name, tuple(shape), elements)


def _flatten(data: list[Any]) -> list[Any]:
    while data and all(isinstance(each, list) for each in data):
        data = list(chain.from_iterable(data))
    return data


def _decode_strings(name: str, data: bytes) -> list[bytes]:
    strings = list[bytes]()
    offset = 0
    while offset < len(data):
        end = offset + 4
        if end <= len(data):
            end += struct.unpack_from("<I", data, offset)[0]
        if end > len(data) or end < offset + 4:
            raise InvalidInput(
                f"the binary data of the input {name} ends within an element; check its "
                "`binary_data_size`"
            )
        strings.append(data[offset + 4 : end])
        offset = end
    return strings


def _decode_numbers(name: str, data: bytes, datatype: str) -> np.ndarray[Any, Any]:
    dtype = np.dtype(_NUMPY_DTYPES[datatype])
    if len(data) % dtype.itemsize:
        raise InvalidInput(
            f"the binary data of the input {name} ends within an element; check its "
            "`binary_data_size`"
        )
    return np.frombuffer(data, dtype)


def make_binary_response(
    head: Mapping[str, Any], output: Mapping[str, Any], data: bytes
) -> Content:
    """Build a response with one output, whose binary data follows the JSON header."""
    described = {**output, "parameters": {"binary_data_size": len(data)}}
    json = to_json({**head, "outputs": [described]})
    return Content(json + data, "application/octet-stream", {HEADER_LENGTH: str(len(json))})
