"""Runs or compiles the Triton kernels without a GPU."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest

from cluster.engine.kernels import gpu


def interpret_kernels(monkeypatch):
    """Run the kernels in Triton's interpreter, even if Triton was imported without it."""
    pytest.importorskip("triton")
    from triton.runtime.interpreter import (
        InterpretedFunction,
        InterpreterBuilder,
        TensorHandle,
        _patch_lang,
    )
    from triton.runtime.jit import JITFunction

    def call(kernel, *args, **kwargs):
        # Triton's own functions, such as `max`, call builtins that the launch has not replaced.
        patches = _patch_lang(kernel.fn)
        try:
            return InterpretedFunction(kernel.fn).rewrite()(*args, **kwargs)
        finally:
            patches.restore()

    def load(name, original=gpu.load_kernel):
        return InterpretedFunction(original(name).fn)

    def multiply(_, a, b, total, *__):
        # In float32, numpy's BLAS rounds a row by its position in the tile. Tensor cores do not.
        with np.errstate(invalid="ignore"):
            product = a.data.astype(np.float64) @ b.data.astype(np.float64)
            return TensorHandle(product.astype(total.data.dtype) + total.data, total.dtype.scalar)

    monkeypatch.setattr(InterpreterBuilder, "create_dot", multiply)
    monkeypatch.setattr(JITFunction, "__call__", call)
    monkeypatch.setattr(gpu, "load_kernel", load)


def compile_kernels(monkeypatch, capability, cache_folder):
    """Compile instead of launching, with a stand-in for the driver. Return the kernels by hash."""
    pytest.importorskip("triton")
    from triton.backends.compiler import GPUTarget

    driver = SimpleNamespace(
        get_current_device=lambda: capability,
        get_current_stream=lambda _: 0,
        get_current_target=lambda: GPUTarget("cuda", capability, 32),
    )
    monkeypatch.setenv("TRITON_CACHE_DIR", str(cache_folder))
    monkeypatch.setattr(sys.modules["triton.runtime.jit"], "driver", SimpleNamespace(active=driver))
    compiled = {}

    def compile_only(name, grid, arguments, constants, in_place=False):
        kernel = gpu.load_kernel(name).warmup(
            *arguments, grid=grid, **constants, enable_fp_fusion=True
        )
        compiled[kernel.hash] = kernel

    monkeypatch.setattr(gpu, "launch", compile_only)
    return compiled
