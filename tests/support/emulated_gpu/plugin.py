"""A pytest plugin that gives values to the emulated GPU, for tests with small models."""

from unittest.mock import patch

import pytest
from support.emulated_gpu.values import computed_values

from cluster.engine.invariance import probing
from cluster.engine.startup import planning
from cluster.engine.startup.self_checks import batch_invariance

MAX_PROBED_ROWS = 1024
FEW_ROWS = 112
"""The CPU computes every matmul, so these two limit the sizes that a load probes to 15."""
CROWD_CHATS = 8
"""The torch scan takes a second for each chat here, and a crowd cannot change emulated rounding."""


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop():
    def largest_forward(config, device, max_tokens, original=planning.largest_forward):
        rows = original(config, device, max_tokens)
        return min(rows, MAX_PROBED_ROWS) if device.type == "cuda" else rows

    with (
        computed_values(),
        patch.object(planning, "largest_forward", largest_forward),
        patch.object(probing, "GPU_FEW_ROWS", FEW_ROWS),
        patch.object(batch_invariance, "CROWD_CHATS", CROWD_CHATS),
    ):
        return (yield)
