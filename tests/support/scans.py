"""Inputs for the scans of recurrent layers."""

import numpy as np
import torch

from cluster import Encoding
from cluster.engine.batch.packing import pack
from cluster.engine.kernels.attention import Recurrence
from cluster.engine.kernels.recurrence.layers import prepare_scan

CPU = torch.device("cpu")
CALL_TOKENS = 256
"""Few enough that a chat needs several calls to fla."""


def branching_chats(forks=(1, 2, 40, 63, 64, 65, 128, 255, 256, 257, 300)):
    """Return a chat, and branches that leave it, and each other, around a scan's boundaries."""
    rng = np.random.default_rng(0)
    trunk = rng.integers(0, 250, max(forks) + 30, dtype=np.int32)
    chats = [trunk, trunk[:64]]
    for fork in forks:
        branch = np.concatenate([trunk[:fork], rng.integers(0, 250, 70, dtype=np.int32)])
        chats += [branch, np.concatenate([branch[:-20], trunk[:5]])]
    return [Encoding(ids) for ids in chats]


def run_scan(name, dtype, chats):
    """Return each chat's outputs. A token's inputs depend only on its id."""
    generator = torch.Generator().manual_seed(0)

    def draw(*shape):
        return torch.randn(shape, generator=generator).half().bfloat16().to(dtype)

    layer = Recurrence(1, 64, draw(192, 4), draw(2) / 4, draw(2) - 4, draw(32), 1e-6)
    batch = pack(chats, "fast", 1)
    ids = torch.from_numpy(batch.input_ids_T).long()
    inputs = draw(250, 192)[ids], draw(250, 4)[ids], draw(250, 2, 32)[ids]
    out = prepare_scan(name, batch, CPU, CALL_TOKENS)(*inputs, layer).float().flatten(1)
    return [out[batch.find_rows(i, np.arange(chat.n_tokens))] for i, chat in enumerate(chats)]


def compare_with_torch_scan(name, dtype, chats=None):
    """Return the largest relative error of a token, against each chat alone in float32."""
    chats = chats or branching_chats((40, 257))
    actual = torch.cat(run_scan(name, dtype, chats))
    expected = torch.cat([run_scan("torch", torch.float32, [chat])[0] for chat in chats])
    return ((actual - expected).norm(dim=1) / expected.norm(dim=1)).max().item()
