"""fla's kernels in Triton's interpreter. `bash ops/emulated-gpu --fla` installs and runs this.

The interpreter truncates when it converts to bfloat16, so the inputs are float16.
"""

import pytest
import torch
from support.scans import branching_chats, compare_with_torch_scan, run_scan

CHATS = branching_chats((40, 130))


@pytest.fixture(autouse=True)
def _tensor_indices(monkeypatch):
    """Make a loop's index a tensor, as in compiled code. The interpreter's is a Python integer."""
    import triton.language as tl
    from fla.ops.common import chunk_delta_h

    def count(*bounds):
        return (tl.full([], index, tl.int32) for index in range(*bounds))

    monkeypatch.setattr(chunk_delta_h, "range", count, raising=False)


def test_fla_matches_the_torch_scan():
    assert compare_with_torch_scan("fla", torch.float16, CHATS) < 2e-2


def test_a_branch_has_the_same_bits_alone():
    together = run_scan("fla", torch.float16, CHATS)
    for chat, expected in zip(CHATS, together, strict=True):
        assert torch.equal(run_scan("fla", torch.float16, [chat])[0], expected)
