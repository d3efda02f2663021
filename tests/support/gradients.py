"""Injects a fault into any trainer that runs in this process."""

import math
from contextlib import contextmanager
from unittest.mock import patch

import torch


@contextmanager
def infinite_gradient(backward=1):
    """Make the gradient of the `backward`-th backward pass infinite. Yield the passes' numbers."""
    plain = torch.Tensor.backward
    calls = []

    def faulty(loss, *arguments, **options):
        calls.append(len(calls) + 1)
        plain(loss * math.inf if len(calls) == backward else loss, *arguments, **options)

    with patch.object(torch.Tensor, "backward", faulty):
        yield calls
