"""The Triton source of an encoder's attention, which `bidirectional.py` launches.

A tile and its blocks of keys lie at fixed positions of one sequence, so its output does not depend
on the rest of the batch. Float32 products run on tensor cores as three TF32 products.

Shape legend: D head size, P relative positions.
"""

# mypy: ignore-errors
# ruff: noqa: ANN001, ANN201

import triton
import triton.language as tl


@triton.jit(do_not_specialize=["n_query_rows", "n_key_rows", "center", "window"])
def attend_both_ways(
    query,
    key,
    value,
    out,
    tiles,
    query_scores,
    key_scores,
    places,
    n_query_rows,
    n_key_rows,
    center,
    window,
    scale,
    ROW: tl.constexpr,
    WIDTH: tl.constexpr,
    D: tl.constexpr,
    P: tl.constexpr,
    BLOCK_M: tl.constexpr,
    BLOCK_N: tl.constexpr,
    BLOCK_D: tl.constexpr,
):
    """Compute one head for a tile of queries. `ROW` is the inputs' stride, and `WIDTH` out's."""
    tile = tiles + tl.program_id(0) * 5
    head = tl.program_id(1).to(tl.int64)
    n_queries = tl.load(tile + 1).to(tl.int32)
    position = tl.load(tile + 2).to(tl.int32)
    first_key = tl.load(tile + 3)
    n_keys = tl.load(tile + 4).to(tl.int32)
    m = tl.arange(0, BLOCK_M)
    own = tl.minimum(m, n_queries - 1)
    rows = (tl.load(tile) + own)[:, None]
    columns = tl.arange(0, BLOCK_D)[None, :]
    in_head = columns < D
    q = tl.load(query + rows * ROW + head * D + columns, in_head, 0.0)
    acc = tl.zeros([BLOCK_M, BLOCK_D], tl.float32)
    top = tl.full([BLOCK_M], -1e30, tl.float32)  # With -inf, a block of masked keys would give NaN.
    total = tl.zeros([BLOCK_M], tl.float32)
    low = 0
    high = n_keys
    if window is not None:
        low = tl.maximum(position - window, 0) // BLOCK_N * BLOCK_N
        high = tl.minimum(position + n_queries + window, n_keys)
    for start in range(low, high, BLOCK_N):
        n = start + tl.arange(0, BLOCK_N)
        # Zero times NaN is NaN, so even a masked key must be one of this sequence's own.
        inside = tl.minimum(n, n_keys - 1)
        at = (first_key + inside)[:, None] * ROW + head * D + columns
        scores = tl.dot(q, tl.trans(tl.load(key + at, in_head, 0.0)), input_precision="tf32x3")
        distance = (position + own)[:, None] - inside[None, :]
        if places is not None:
            place = tl.load(places + center + distance)
            key_rows = (first_key + inside)[None, :]
            scores += tl.load(query_scores + (head * n_query_rows + rows) * P + place)
            scores += tl.load(key_scores + (head * n_key_rows + key_rows) * P + place)
        seen = n[None, :] < n_keys
        if window is not None:
            seen &= tl.abs(distance) <= window
        scores = tl.where(seen, scores * scale, float("-inf"))
        new_top = tl.maximum(top, tl.max(scores, 1))
        weights = tl.exp(scores - new_top[:, None])
        shrink = tl.exp(top - new_top)
        total = total * shrink + tl.sum(weights, 1)
        values = tl.load(value + at, in_head, 0.0)
        acc = tl.dot(weights.to(q.dtype), values, acc * shrink[:, None], input_precision="tf32x3")
        top = new_top
    result = (acc / total[:, None]).to(out.dtype.element_ty)
    tl.store(out + rows * WIDTH + head * D + columns, result, (m < n_queries)[:, None] & in_head)
