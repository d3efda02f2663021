"""A torch without one of the private functions that the engine calls."""

import pytest
import torch

from cluster.engine.weights.fp8 import require_fp8_matmul
from cluster.errors import ModelRefused


def test_the_error_names_the_function_and_a_version_that_has_it(monkeypatch):
    monkeypatch.delattr(torch, "_scaled_mm")
    with pytest.raises(ModelRefused, match=r"has no torch\._scaled_mm.*pip install torch=="):
        require_fp8_matmul(torch.device("cpu"), torch.bfloat16)
