"""Why torch cannot use a GPU, and how to fix that. A visible GPU need not be a usable one."""

from __future__ import annotations

import ctypes
import os
import shlex
import sys

import torch

CUDA_12_TORCH = "torch==2.14.1+cu126 --index-url https://download.pytorch.org/whl/cu126"
"""torch 2.14 is the last release with a build for CUDA 12."""


def read_driver_cuda() -> int | None:
    """Return the major version of CUDA that the NVIDIA driver supports, or None without one."""
    version = ctypes.c_int()
    try:
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(version))
    except (OSError, AttributeError):
        return None
    return version.value // 1000 or None


def is_gpu_expected() -> bool:
    """Return whether this process was assigned a GPU, as by Ray, or else has an NVIDIA driver."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return read_driver_cuda() is not None if visible is None else visible not in ("", "-1")


def explain_unusable_gpu() -> str | None:
    """Return why torch can use no GPU, with the remedy, or None if it can use one."""
    if torch.cuda.is_available():
        return None
    name = f"torch {torch.__version__}"
    driver = read_driver_cuda()
    built = int((torch.version.cuda or "0").partition(".")[0])
    if torch.version.hip or 0 < built <= (driver or 0):
        return f"{name} finds no GPU; check the driver and CUDA_VISIBLE_DEVICES"
    if driver is None:
        also = "" if built else f", and {name} was built without CUDA"
        return f"no NVIDIA driver is visible{also}; check that `nvidia-smi` lists a GPU"
    cause = f"{name} was built without CUDA"
    if built:
        cause = f"{name} needs CUDA {built}, and the NVIDIA driver supports only CUDA {driver}"
    install = f"{shlex.quote(sys.executable)} -m pip install"
    if driver == 12:
        return f"{cause}; run `{install} {CUDA_12_TORCH}` (Blackwell GPUs need a newer driver)"
    if built or driver < 12:
        return f"{cause}; update the driver"
    return f"{cause}; run `{install} --force-reinstall torch`"
