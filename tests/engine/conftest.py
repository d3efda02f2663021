"""Fixtures for the engines and kernels that several test files share."""

from functools import cache, partial, wraps

import pytest
import torch
from support import tree_kernels
from support.scoring import load_engine
from support.varlen import emulated

from cluster.cores import count_cores

KERNEL_TEST_FILES = ("attention", "fp8", "kernels", "llama_layers", "numerics", "prefix_cache")
MAX_THREADS = 4
"""Several pytest workers run at once, and the models are small."""


@pytest.fixture(autouse=True)
def _all_threads(request):
    """Run kernel tests on several cores, because rounding may depend on the thread count."""
    before = torch.get_num_threads()
    if request.path.stem.removeprefix("test_") in KERNEL_TEST_FILES:
        torch.set_num_threads(min(count_cores(), MAX_THREADS))
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module")
def load(random_checkpoint):
    """Return a function that loads the random checkpoint, once per combination of settings."""
    return cache(partial(load_engine, random_checkpoint))


@pytest.fixture
def varlen_calls(monkeypatch):
    """Emulate the GPU attention kernel, and return a list of each call's query count."""
    calls = []

    @wraps(emulated)
    def counted(query, *args, **kwargs):
        calls.append(len(query))
        return emulated(query, *args, **kwargs)

    monkeypatch.setattr("torch.nn.attention.varlen.varlen_attn", counted)
    return calls


@pytest.fixture
def tree_calls(monkeypatch):
    """Replace the kernels of `tree` attention by stand-ins, and return a list of their calls."""
    calls = []

    def launch(name, grid, arguments, constants):
        calls.append(name)
        tree_kernels.KERNELS[name](*arguments)

    monkeypatch.setattr("cluster.engine.kernels.gpu.launch", launch)
    return calls
