"""The Triton source of the attention backend `tree`, which `attention/tree.py` launches.

Keys are walked in blocks that count from position 0, and a key that a token does not see changes
none of its bits. A token's output therefore depends neither on its tile nor on where its keys lie.
The batch's shape and the prefix cache's address are read from device memory, so one compiled
kernel, and one CUDA graph, serves any batch.

Shape legend: K key/value heads of G query heads each, D head size.
"""

# mypy: ignore-errors
# ruff: noqa: ANN001, ANN201, ANN202

import triton
import triton.language as tl

LOG2_E = tl.constexpr(1.4426950408889634)
NO_SCORE = tl.constexpr(-1e30)
"""The running maximum before the first key. With -inf, a block of masked keys would give NaN."""


@triton.jit(do_not_specialize=["layer", "n_kv", "window"])
def attend(
    query,
    key,
    value,
    out,
    sinks,
    spans,
    table,
    pools,
    layer,
    n_kv,
    query_row,
    query_head,
    key_row,
    key_head,
    value_row,
    value_head,
    scale,
    cap,
    window,
    G: tl.constexpr,
    D: tl.constexpr,
    N_TILES: tl.constexpr,
    BLOCK_M: tl.constexpr,
    BLOCK_N: tl.constexpr,
    BLOCK_D: tl.constexpr,
    STEP: tl.constexpr,
):
    """Compute one tile of a span: `BLOCK_M` pairs of a token and a query head of one key head.

    `STEP` divides `D` and the strides of the keys and values, and is at most 8.
    """
    program = tl.program_id(0)
    span = spans + program // (n_kv * N_TILES) * 5
    kv = (program // N_TILES % n_kv).to(tl.int64)
    first = (N_TILES - 1 - program % N_TILES) * BLOCK_M
    n_tokens = tl.load(span + 2).to(tl.int32)
    if first >= n_tokens * G:
        return
    first_row = tl.load(span).to(tl.int32)
    depth = tl.load(span + 1).to(tl.int32)
    pairs = first + tl.arange(0, BLOCK_M)
    token = tl.minimum(pairs // G, n_tokens - 1)
    row = (first_row + token).to(tl.int64)
    head = kv * G + pairs % G
    q = _load_rows(query + row * query_row + head * query_head, D, BLOCK_D)
    chain = table + tl.load(span + 3), tl.load(span + 4).to(tl.int32), first_row - depth
    width = n_kv * D
    key_pool = _find_pool(pools, layer, key) + kv * (D - key_head)
    value_pool = _find_pool(pools, layer, value) + width + kv * (D - value_head)
    keys = key + kv * key_head, key_row, key_pool, 2 * width
    values = value + kv * value_head, value_row, value_pool, 2 * width
    position = depth + token
    earliest = depth + first // G
    end = depth + tl.minimum((first + BLOCK_M - 1) // G + 1, n_tokens)
    acc = tl.zeros([BLOCK_M, BLOCK_D], tl.float32)
    top = tl.full([BLOCK_M], NO_SCORE, tl.float32)
    total = tl.zeros([BLOCK_M], tl.float32)
    if window is None:
        low = (earliest + 1) // BLOCK_N * BLOCK_N
        for start in range(0, low, BLOCK_N):
            key_at, value_at = _locate(chain, keys, values, start + tl.arange(0, BLOCK_N), STEP)
            acc, top, total = _add_block(acc, top, total, q, key_at, value_at, None, scale, cap, D)
    else:
        low = tl.maximum(earliest - window + 1, 0) // BLOCK_N * BLOCK_N
    for start in range(low, end, BLOCK_N):
        n = start + tl.arange(0, BLOCK_N)
        # Zero times NaN is NaN, so even a masked key must be one of this tile's own chats.
        key_at, value_at = _locate(chain, keys, values, tl.minimum(n, end - 1), STEP)
        seen = n[None, :] <= position[:, None]
        if window is not None:
            seen &= n[None, :] > position[:, None] - window
        acc, top, total = _add_block(acc, top, total, q, key_at, value_at, seen, scale, cap, D)
    if sinks is not None:
        total += tl.exp2(tl.load(sinks + head).to(tl.float32) * LOG2_E - top)
    columns = tl.arange(0, BLOCK_D)[None, :]
    at = out + ((row * (n_kv * G) + head) * D)[:, None] + columns
    inside = (pairs < n_tokens * G)[:, None] & (columns < D)
    tl.store(at, (acc * (1.0 / total)[:, None]).to(out.dtype.element_ty), inside)


@triton.jit
def _locate(chain, keys, values, positions, STEP: tl.constexpr):
    """Return the addresses of the keys and of the values at `positions` of a chain."""
    table, n_listed, row_of_position_0 = chain
    is_listed = positions < n_listed
    listed = tl.load(table + positions, is_listed, 0)
    places = tl.where(is_listed, listed, row_of_position_0 + positions).to(tl.int64)
    return _find_rows(keys, places, STEP), _find_rows(values, places, STEP)


@triton.jit
def _find_rows(states, places, STEP: tl.constexpr):
    base, row_size, pool, slot_size = states
    offsets = tl.where(places < 0, pool + (-1 - places) * slot_size, places * row_size)
    # Without this hint, Triton 3.9 loads single values.
    return base + tl.multiple_of(offsets, STEP)


@triton.jit
def _add_block(acc, top, total, q, key_at, value_at, seen, scale, cap, D: tl.constexpr):
    """Add a block of keys to the running softmax. Each `fma` fixes how its sum is rounded."""
    scores = tl.dot(q, tl.trans(_load_rows(key_at, D, q.shape[1])))
    factor = scale * LOG2_E
    if cap is not None:
        scores = 1.0 - 2.0 / (tl.exp2(scores * (2.0 * factor / cap)) + 1.0)  # tanh
        factor = cap * LOG2_E
    if seen is not None:
        scores = tl.where(seen, scores, float("-inf"))
    new_top = tl.maximum(top, tl.max(scores, 1) * factor)
    weights = tl.exp2(tl.fma(scores, factor, -new_top[:, None]))
    shrink = tl.exp2(top - new_top)
    total = tl.fma(total, shrink, tl.sum(weights, 1))
    values = _load_rows(value_at, D, q.shape[1])
    acc = tl.dot(weights.to(q.dtype), values, acc * shrink[:, None])
    return acc, new_top, total


@triton.jit
def _load_rows(rows, D: tl.constexpr, BLOCK_D: tl.constexpr):
    columns = tl.arange(0, BLOCK_D)[None, :]
    if D == BLOCK_D:
        loaded = tl.load(rows[:, None] + columns)
    else:
        loaded = tl.load(rows[:, None] + columns, columns < D, 0.0)
    return loaded


@triton.jit
def _find_pool(pools, layer, base):
    """Return the offset of a layer's pool from `base`, in a form that shows its alignment."""
    n_bytes = tl.load(pools + layer) - base.to(tl.int64)
    return n_bytes // 16 * (128 // base.dtype.element_ty.primitive_bitwidth)


@triton.jit(do_not_specialize=["layer", "n_kv"])
def store(
    key,
    value,
    slots,
    pools,
    layer,
    n_kv,
    key_row,
    key_head,
    value_row,
    value_head,
    D: tl.constexpr,
    HEAD_BLOCK: tl.constexpr,
    BLOCK_D: tl.constexpr,
):
    """Copy one token's keys and values to its slot in the prefix cache, unless that is negative."""
    row = tl.program_id(0).to(tl.int64)
    slot = tl.load(slots + row)
    if slot < 0:
        return
    head = (tl.program_id(1) * HEAD_BLOCK + tl.arange(0, HEAD_BLOCK)).to(tl.int64)[:, None]
    columns = tl.arange(0, BLOCK_D)[None, :]
    inside = (head < n_kv) & (columns < D)
    keys = tl.load(key + row * key_row + head * key_head + columns, inside)
    values = tl.load(value + row * value_row + head * value_head + columns, inside)
    at = key + _find_pool(pools, layer, key) + (slot * 2 * n_kv + head) * D + columns
    tl.store(at, keys, inside)
    tl.store(at + n_kv * D, values, inside)
