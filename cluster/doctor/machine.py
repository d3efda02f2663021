"""Checks of this machine: packages, devices, memory, Ray, the default port and API keys."""

from __future__ import annotations

import os
from collections.abc import Iterator
from importlib.metadata import version

import torch

from cluster.doctor.check import Check, run_check
from cluster.engine.device.cpu_features import has_bfloat16_instructions
from cluster.engine.device.gpu_diagnosis import explain_unusable_gpu, read_driver_cuda
from cluster.engine.weights.memory import read_free_bytes
from cluster.launch.serve.ports import bind_free_port
from cluster.progress import format_bytes
from cluster.runtime.ray_session import (
    EXPORT_TOKEN,
    check_versions,
    find_address,
    use_auth_mode_of,
)
from cluster.runtime.versions import check_protobuf, describe_untested_ray
from cluster.serving.http.api_keys import KEYS_VARIABLE

DEFAULT_PORT = 8000
"""Default port of `reward-cluster serve`."""


def machine_checks() -> Iterator[Check]:
    """Check the packages, devices, memory, Ray, the default port and the API keys."""
    yield run_check("packages", _describe_packages)
    if warning := describe_untested_ray():
        yield Check("Ray version", "note", warning)
    yield _check_device()
    yield Check("memory", "ok", f"{format_bytes(read_free_bytes('cpu'))} free")
    yield _check_ray()
    yield _check_port()
    yield _check_keys()


def _describe_packages() -> str:
    check_protobuf()
    return ", ".join(f"{name} {version(name)}" for name in ("ray", "torch", "transformers"))


def _check_device() -> Check:
    if (reason := explain_unusable_gpu()) is None:
        names = [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())]
        free = min(read_free_bytes(f"cuda:{i}") for i in range(len(names)))
        text = f"{len(names)} x {names[0]}, at least {format_bytes(free)} free on each"
        return Check("device", "ok", text)
    if read_driver_cuda():
        return Check("device", "problem", reason)
    support = "has" if has_bfloat16_instructions() else "lacks"
    text = (
        f"no GPU found, so only small models are practical; the CPU {support} bfloat16 instructions"
    )
    return Check("device", "note", text)


def _check_ray() -> Check:
    def describe() -> str:
        address = find_address()
        with_token = use_auth_mode_of(address) == "token"
        check_versions(address)
        if not with_token:
            return f"a cluster is running at {address} without token authentication"
        return (
            f"a cluster is running at {address} with token authentication; to join it, run "
            f"`{EXPORT_TOKEN}` before ray.init or `ray start`"
        )

    check = run_check("Ray", describe)
    if check.state == "ok":
        return check
    return Check("Ray", "note", check.found)


def _check_port() -> Check:
    try:
        bind_free_port("127.0.0.1", DEFAULT_PORT).close()
    except OSError:
        text = f"{DEFAULT_PORT} is in use, perhaps by a service; choose another with `serve --port`"
        return Check("port", "note", text)
    return Check("port", "ok", f"{DEFAULT_PORT} is free")


def _check_keys() -> Check:
    if os.environ.get(KEYS_VARIABLE):
        return Check("API keys", "ok", f"`serve` uses the keys in {KEYS_VARIABLE}")
    text = f"{KEYS_VARIABLE} is not set, so a service will answer only you, on this machine"
    return Check("API keys", "note", text)
