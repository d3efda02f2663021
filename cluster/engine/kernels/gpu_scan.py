"""The Triton source of the steps around fla's scan: the convolution, and the gated norm.

As in `gpu_triton.py`, a token's result depends on no other row, and arithmetic is float32.
"""

# mypy: ignore-errors
# ruff: noqa: ANN001, ANN201

import triton
import triton.language as tl


@triton.jit(do_not_specialize=["n_tokens"])
def convolve(
    mixed,
    taps,
    windows,
    is_inside,
    out,
    n_tokens,
    ROW: tl.constexpr,
    KEYS: tl.constexpr,
    VALUES: tl.constexpr,
    N_TAPS: tl.constexpr,
    BLOCK: tl.constexpr,
):
    """Write all tokens' queries, then their keys, then their values. BLOCK divides each width."""
    token = tl.program_id(0).to(tl.int64)
    first = tl.program_id(1) * BLOCK
    columns = tl.arange(0, BLOCK)
    total = tl.zeros([BLOCK], tl.float32)
    for tap in tl.static_range(N_TAPS):
        at = tap * n_tokens + token
        x = tl.load(mixed + tl.load(windows + at) * ROW + first + columns).to(tl.float32)
        weight = tl.load(taps + tap * (2 * KEYS + VALUES) + first + columns).to(tl.float32)
        total += tl.where(tl.load(is_inside + at), x, 0.0) * weight
    part = tl.minimum(first // KEYS, 2).to(tl.int64)
    width = tl.where(part < 2, KEYS, VALUES)
    start = tl.multiple_of(part * (n_tokens - 1) * KEYS + token * width + first, BLOCK)
    tl.store(out + start + columns, (total / (1.0 + tl.exp(-total))).to(out.dtype.element_ty))


@triton.jit
def gated_norm(
    scanned,
    gate,
    weight,
    kept,
    rows,
    out,
    eps,
    N_HEADS: tl.constexpr,
    SIZE: tl.constexpr,
    HEAD_BLOCK: tl.constexpr,
    BLOCK: tl.constexpr,
):
    """Normalize and gate each of the `kept` tokens of `scanned`, and write it to its row."""
    token = tl.load(kept + tl.program_id(0))
    row = tl.load(rows + token)
    head = (tl.program_id(1) * HEAD_BLOCK + tl.arange(0, HEAD_BLOCK))[:, None]
    columns = tl.arange(0, BLOCK)[None, :]
    inside = (head < N_HEADS) & (columns < SIZE)
    offsets = head * SIZE + columns
    x = tl.load(scanned + token * (N_HEADS * SIZE) + offsets, inside, 0.0).to(tl.float32)
    logit = tl.load(gate + row * (N_HEADS * SIZE) + offsets, inside, 0.0).to(tl.float32)
    gain = tl.load(weight + columns, columns < SIZE, 0.0).to(tl.float32)
    normed = x * tl.rsqrt(tl.sum(x * x, 1) / SIZE + eps)[:, None] * gain
    gated = normed * logit / (1.0 + tl.exp(-logit))
    tl.store(out + row * (N_HEADS * SIZE) + offsets, gated.to(out.dtype.element_ty), inside)
