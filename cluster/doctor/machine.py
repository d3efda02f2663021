"""Checks of this machine: packages, devices, memory, Ray, the default port and API keys."""

from __future__ import annotations

import os
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import torch

from cluster.doctor.check import Check, run_check
from cluster.engine.invariance import multiplies_bfloat16
from cluster.engine.memory import free_bytes
from cluster.engine.progress import format_bytes
from cluster.serving.deployment.ports import bound_alone
from cluster.serving.http.api_keys import VARIABLE
from cluster.serving.ray_session import (
    EXPORT_TOKEN,
    check_versions,
    find_address,
    use_auth_mode_of,
)
from cluster.serving.versions import check_protobuf

NVIDIA_DRIVER = Path("/proc/driver/nvidia/version")
PORT = 8000
"""Default port of `reward-cluster serve`."""


def machine_checks() -> Iterator[Check]:
    """Check the packages, devices, memory, Ray, the default port and the API keys."""
    yield run_check("packages", _describe_packages)
    yield _check_device()
    yield Check("memory", "ok", f"{format_bytes(free_bytes('cpu'))} free")
    yield _check_ray()
    yield _check_port()
    yield _check_keys()


def _describe_packages() -> str:
    check_protobuf()
    return ", ".join(f"{name} {version(name)}" for name in ("ray", "torch", "transformers"))


def _check_device() -> Check:
    if torch.cuda.is_available():
        names = [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())]
        free = min(free_bytes(f"cuda:{i}") for i in range(len(names)))
        text = f"{len(names)} x {names[0]}, at least {format_bytes(free)} free on each"
        return Check("device", "ok", text)
    if NVIDIA_DRIVER.exists():
        return Check(
            "device",
            "problem",
            f"there is an NVIDIA driver, but torch {torch.__version__} finds no GPU: install a "
            "torch build with CUDA, or check CUDA_VISIBLE_DEVICES",
        )
    kind = "with" if multiplies_bfloat16() else "without"
    return Check("device", "note", f"no GPU; a CPU {kind} bfloat16 instructions: small models only")


def _check_ray() -> Check:
    def describe() -> str:
        address = find_address()
        with_token = use_auth_mode_of(address) == "token"
        check_versions(address)
        needs = f"with a token: `{EXPORT_TOKEN}` before ray.init or `ray start` joins it"
        return f"a cluster runs at {address}, {needs if with_token else 'without a token'}"

    check = run_check("Ray", describe)
    if check.state == "ok":
        return check
    return Check("Ray", "note", check.found)


def _check_port() -> Check:
    try:
        bound_alone("127.0.0.1", PORT).close()
    except OSError:
        taken = f"{PORT} is in use, perhaps by a service; choose another with `serve --port`"
        return Check("port", "note", taken)
    return Check("port", "ok", f"{PORT} is free")


def _check_keys() -> Check:
    if os.environ.get(VARIABLE):
        return Check("API keys", "ok", f"`serve` uses the keys in {VARIABLE}")
    none = f"{VARIABLE} is not set: a service needs no key and accepts local requests only"
    return Check("API keys", "note", none)
