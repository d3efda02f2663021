"""Tests of the CUDA path, which `bash ops/emulated-gpu` and `bash ops/gpu-check` collect.

A process emulates one card, or has the `real` one. A test runs on the cards that its `cards` marker
names. The tests without that marker need values, and run on a real GPU and in the emulating process
that computes them.
"""

import os
import threading
import time
from pathlib import Path

import pytest

CARD = os.environ.get("EMULATED_GPU") or ("real" if os.environ.get("TEST_GPU") == "1" else None)
COMPUTES_VALUES = "EMULATED_GPU_VALUES" in os.environ
collect_ignore_glob = [] if CARD else ["test_*.py"]


def runs_here(item):
    if marker := item.get_closest_marker("cards"):
        return not COMPUTES_VALUES and CARD in marker.args
    return COMPUTES_VALUES or CARD == "real" or Path(__file__).parent not in item.path.parents


def pytest_collection_modifyitems(items):
    if CARD:
        items[:] = filter(runs_here, items)


def has_replica_thread():
    return any(thread.name.startswith(("device_", "weights_")) for thread in threading.enumerate())


@pytest.fixture(autouse=True)
def _empty_gpu():
    """Free earlier tests' memory. A replica lives until its threads drop their last calls."""
    from cluster.engine.device.host_memory import release_cuda_cache

    end = time.monotonic() + 10  # A failed test's traceback keeps its replica for longer.
    while has_replica_thread() and time.monotonic() < end:
        release_cuda_cache()
        time.sleep(0.02)
    release_cuda_cache()


@pytest.fixture
def _unlimited():
    """Undo what a test of a memory limit has set."""
    import torch
    from support.emulated_gpu.full_size import get_variable

    if CARD != "real":
        get_variable("peak_bytes").value = 0
    yield
    if CARD != "real":
        get_variable("foreign_bytes").value = 0
    torch.cuda.set_per_process_memory_fraction(1.0)


@pytest.fixture(scope="session")
def llama_8b(tmp_path_factory):
    from support.emulated_gpu.full_size import save_sparse_checkpoint

    return save_sparse_checkpoint(tmp_path_factory.mktemp("llama"))


@pytest.fixture(autouse=True)
def _large_host(monkeypatch):
    """Emulated pinned memory is never written, so it may exceed this machine's."""
    monkeypatch.setattr("cluster.engine.device.host_memory.read_free_host_bytes", lambda _: 2**40)
