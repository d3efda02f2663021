"""A CPU emulation of torch's varlen attention, following its documentation, to test CUDA code.

Causal and windowed masks are aligned bottom-right, and the window (W, 0) lets a query attend to the
W preceding keys. Input that the CUDA operator rejects is rejected too. Gradients flow, except
through the log-sum-exp.
"""

import torch
from support.scoring import change_plan, load_engine

GPU_ROWS = tuple(range(256, 2049, 256))


def engine_as_on_gpu(checkpoint, numerics, attention="varlen", **settings):
    """Load an engine with a GPU's attention. It needs `varlen_calls` or `tree_calls`."""
    settings = {"layers": "model", **settings, "attention": attention}
    settings |= {"compute": "model", "device": "cpu"}
    engine = load_engine(checkpoint, numerics=numerics, head_dtype="float32", **settings)
    change_plan(engine, row_sizes=GPU_ROWS if numerics == "invariant" else ())
    return engine


def emulated(
    query,
    key,
    value,
    cu_seq_q,
    cu_seq_k,
    max_q,
    max_k,
    *,
    return_aux=None,
    scale=None,
    window_size=(-1, -1),
    enable_gqa=False,
    num_splits=None,
):
    assert query.dtype == key.dtype == value.dtype in (torch.float16, torch.bfloat16)
    assert query.shape[2] == key.shape[2] == value.shape[2] in range(8, 257, 8)
    assert enable_gqa or query.shape[1] == key.shape[1]
    assert window_size[0] < max_k - 1, "the window is dropped, by what else is in the batch"
    queries = _sequences(query, cu_seq_q, max_q)
    keys, values = (_sequences(states, cu_seq_k, max_k) for states in (key, value))
    left, right = window_size
    outs = []
    lses = []
    for query_HQD, *context in zip(queries, keys, values, strict=True):
        key_HCD, value_HCD = (x.repeat_interleave(len(query_HQD) // len(x), 0) for x in context)
        scores = query_HQD @ key_HCD.mT * (scale or query.shape[2] ** -0.5)
        places = torch.arange(key_HCD.shape[1])
        distance = torch.arange(-query_HQD.shape[1], 0)[:, None] + len(places) - places
        hidden = (left >= 0) & (distance > left) | (right >= 0) & (-distance > right)
        scores = scores.masked_fill(hidden, -torch.inf)
        outs.append((scores.softmax(-1) @ value_HCD).transpose(0, 1).to(query.dtype))
        lses.append(scores.logsumexp(-1).detach().float())
    out_THD = torch.cat(outs)
    return (out_THD, torch.cat(lses, 1)) if return_aux and return_aux.lse else out_THD


def _sequences(states, bounds, longest):
    """Split into heads-first float64 sequences, so that rounding does not depend on the split."""
    assert bounds.dtype == torch.int32
    assert bounds.device == states.device
    assert bounds[0] == 0
    assert bounds.diff().max() <= longest
    assert states.stride(-1) == 1
    return [part.double().transpose(0, 1) for part in states.split(bounds.diff().tolist())]
