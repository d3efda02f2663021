"""The Triton-compatible (KServe v2) API, which emulates NeMo-Aligner's reward model server.

The model is named `reward_model`. For N samples of up to T tokens, the input is either `sentences`
BYTES [N] or [N, 1], or `tokens` INT64 [N, T] with `sequence_lengths` INT64 [N, 1]. The output is
`rewards` FP32 [N, 1], in binary form if the client requests that. Further routes serve the
readiness, metadata and model config that PyTriton's clients read.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from cluster import __version__
from cluster.config import HttpConfig
from cluster.data.results import catch_invalid
from cluster.errors import InvalidInput, RewardError
from cluster.serving.http.dialects.endpoint import (
    Body,
    Conversations,
    Endpoint,
    Parsed,
    Probe,
    RequestRewards,
)
from cluster.serving.http.dialects.fields import check_text_field, parse_flag
from cluster.serving.http.dialects.triton_tensors import (
    Tensor,
    decode_infer_body,
    make_binary_response,
    parse_tensors,
)
from cluster.serving.http.errors import escape_invalid_utf8
from cluster.serving.http.json_body import parse_token_ids
from cluster.types import Conversation

MODEL_NAME = "reward_model"
MODEL_VERSION = "1"
MODEL_PATHS = (f"/v2/models/{MODEL_NAME}", f"/v2/models/{MODEL_NAME}/versions/{MODEL_VERSION}")
INPUT_DATATYPES = {
    "sentences": "BYTES",
    "tokens": "INT64",
    "sequence_lengths": "INT64",
    "add_EOS": "BOOL",
}
"""The datatype of each input tensor. PyTriton matches positional arguments in this order."""
OUTPUT_NAME = "rewards"
INPUT_WIDTHS = {"tokens": -1}
"""The second dimension of each input tensor's shape; -1 means variable. Unlisted inputs have 1."""


def _format_error(error: RewardError) -> tuple[int, Any]:
    """Format an error as KServe v2 does: `{"error": text}`."""
    return error.http_status, {"error": escape_invalid_utf8(str(error))}


def _render_server_metadata(config: HttpConfig) -> Any:
    extensions = ["binary_tensor_data", "model_configuration"]
    return {"name": "reward-cluster", "version": __version__, "extensions": extensions}


def _render_model_metadata(config: HttpConfig) -> Any:
    inputs = [
        {"name": name, "datatype": datatype, "shape": [-1, INPUT_WIDTHS.get(name, 1)]}
        for name, datatype in INPUT_DATATYPES.items()
    ]
    return {
        "name": MODEL_NAME,
        "versions": [MODEL_VERSION],
        "platform": "reward-cluster",
        "inputs": inputs,
        "outputs": [{"name": OUTPUT_NAME, "datatype": "FP32", "shape": [-1, 1]}],
    }


def _render_model_config(config: HttpConfig) -> Any:
    inputs = [
        {
            "name": name,
            "data_type": f"TYPE_{datatype.replace('BYTES', 'STRING')}",
            "dims": [INPUT_WIDTHS.get(name, 1)],
            "optional": True,
        }
        for name, datatype in INPUT_DATATYPES.items()
    ]
    return {
        "name": MODEL_NAME,
        "platform": "reward-cluster",
        "max_batch_size": config.max_items,
        "input": inputs,
        "output": [{"name": OUTPUT_NAME, "data_type": "TYPE_FP32", "dims": [1]}],
    }


def _render_unknown_model(config: HttpConfig) -> Any:
    return {"error": f"unknown model; the only model is {MODEL_NAME}, version {MODEL_VERSION}"}


PROBES = (
    Probe(("/v2/health/live",), lambda config: None, _format_error),
    Probe(
        ("/v2/health/ready", *(f"{path}/ready" for path in MODEL_PATHS)),
        lambda config: None,
        _format_error,
        requires_ready=True,
    ),
    Probe(("/v2",), _render_server_metadata, _format_error),
    Probe(MODEL_PATHS, _render_model_metadata, _format_error),
    Probe(tuple(f"{path}/config" for path in MODEL_PATHS), _render_model_config, _format_error),
    Probe(
        ("/v2/models/{other:path}",),
        _render_unknown_model,
        _format_error,
        status=404,
        methods=("GET", "HEAD", "POST"),
    ),
)


@dataclass(frozen=True, slots=True)
class _Options:
    identifier: str | None
    binary: bool


def _parse(body: Body) -> Parsed:
    inputs = parse_tensors(body["inputs"], INPUT_DATATYPES)
    identifier = body.get("id") if isinstance(body.get("id"), str) else None
    options = _Options(identifier, _is_binary_requested(body))
    if "add_EOS" in inputs and any(inputs["add_EOS"].data):
        raise InvalidInput("`add_EOS` must be false: the service does not append an EOS token")
    names = inputs.keys() - {"add_EOS"}
    if names == {"sentences"}:
        return Parsed(_parse_sentences(inputs["sentences"]), options)
    if names == {"tokens", "sequence_lengths"}:
        return Parsed(_parse_sequences(inputs["tokens"], inputs["sequence_lengths"]), options)
    raise InvalidInput(
        "the request must have either the input `sentences`, or `tokens` with `sequence_lengths`"
    )


def _is_binary_requested(body: Body) -> bool:
    """Return whether the client requested the rewards as binary data."""
    all_binary = parse_flag(_get_parameters(body), "binary_data_output", default=False)
    outputs = body.get("outputs") or [{"name": OUTPUT_NAME}]
    if not isinstance(outputs, list) or not all(isinstance(each, dict) for each in outputs):
        raise InvalidInput("`outputs` must be a list of {name, parameters}")
    if [each.get("name") for each in outputs] != [OUTPUT_NAME]:
        raise InvalidInput(f"`outputs` may only name {OUTPUT_NAME}, the model's only output")
    parameters = _get_parameters(outputs[0])
    if parameters.keys() & {"classification", "shared_memory_region"}:
        raise InvalidInput(
            "the output parameters `classification` and `shared_memory_region` are not supported"
        )
    return parse_flag(parameters, "binary_data", default=all_binary)


def _get_parameters(parent: Mapping[str, Any]) -> Mapping[str, Any]:
    parameters = parent.get("parameters")
    if parameters is not None and not isinstance(parameters, dict):
        raise InvalidInput("`parameters` must be an object")
    return parameters or {}


def _parse_sentences(tensor: Tensor) -> Conversations:
    if tensor.shape[1:] not in ((), (1,)):
        raise InvalidInput("`sentences` must have the shape [N, 1], with one text per sample")
    return (catch_invalid(_parse_sentence, each) for each in tensor.data)


def _parse_sentence(value: Any) -> Conversation:
    if isinstance(value, bytes):
        try:
            value = value.decode()
        except UnicodeDecodeError as error:
            raise InvalidInput(
                f"`sentences` must be UTF-8: {error.reason} at byte {error.start}"
            ) from None
    return check_text_field(value, "sentences")


def _parse_sequences(tokens: Tensor, lengths: Tensor) -> Conversations:
    """Return the rows of `tokens` without their right padding."""
    n_rows, width = tokens.shape if len(tokens.shape) == 2 else (-1, 0)
    if n_rows != len(lengths.data):
        raise InvalidInput(
            "`tokens` must have the shape [N, T] for N samples padded to T tokens, with N "
            "`sequence_lengths`, one per sample"
        )
    rows = (tokens.data[i * width : (i + 1) * width] for i in range(n_rows))
    row_lengths = lengths.data.tolist() if isinstance(lengths.data, np.ndarray) else lengths.data
    return (
        catch_invalid(_parse_sequence, ids, n) for ids, n in zip(rows, row_lengths, strict=True)
    )


def _parse_sequence(ids: Any, length: Any) -> Conversation:
    if type(length) is not int or not 0 < length <= len(ids):
        raise InvalidInput(
            f"each value of `sequence_lengths` must be from 1 to {len(ids)}, the width of `tokens`"
        )
    unpadded = ids[:length]
    return unpadded if isinstance(unpadded, np.ndarray) else parse_token_ids(unpadded, "tokens")


def _render(parsed: Parsed, rewarded: RequestRewards) -> Any:
    options: _Options = parsed.options
    rewards = list(rewarded.rewards_N)
    head = {
        "id": options.identifier or rewarded.request_id,
        "model_name": MODEL_NAME,
        "model_version": MODEL_VERSION,
    }
    output = {"name": OUTPUT_NAME, "datatype": "FP32", "shape": [len(rewards), 1]}
    if options.binary:
        return make_binary_response(head, output, np.array(rewards, "<f4").tobytes())
    return {**head, "outputs": [{**output, "data": rewards}]}


ENDPOINTS = (
    Endpoint(
        tuple(f"{path}/infer" for path in MODEL_PATHS),
        frozenset({"inputs"}),
        _parse,
        _render,
        _format_error,
        decode=decode_infer_body,
    ),
)
