"""The Triton source of the GPU kernels, which `gpu.py` launches.

The first grid axis indexes the input's rows, and no kernel is told how many rows there are. A row's
result therefore does not depend on the rest of its batch, and a new batch size needs no
recompilation: each kernel is compiled once per model. Arithmetic is float32.
"""

# mypy: ignore-errors
# ruff: noqa: ANN001, ANN201, ANN202

import triton
import triton.language as tl

from cluster.engine.kernels import eager

FP8_MAX = tl.constexpr(eager.FP8_MAX)
MIN_SCALE = tl.constexpr(eager.MIN_SCALE)


@triton.jit
def add_norm(x, delta, weight, out, scales, eps, WIDTH: tl.constexpr, BLOCK: tl.constexpr):
    columns = tl.arange(0, BLOCK)
    inside = columns < WIDTH
    at = tl.program_id(0).to(tl.int64) * WIDTH + columns
    dtype = x.dtype.element_ty
    row = tl.load(x + at, inside, 0.0).to(tl.float32)
    if delta is not None:
        total = (row + tl.load(delta + at, inside, 0.0).to(tl.float32)).to(dtype)
        tl.store(x + at, total, inside)
        row = total.to(tl.float32)
    normed = row * tl.rsqrt(tl.sum(row * row, 0) / WIDTH + eps)
    gain = tl.load(weight + columns, inside, 0.0).to(tl.float32)
    _store_row((normed * gain).to(dtype), out + at, scales, inside)


@triton.jit
def rotate(
    heads,
    cosine,
    sine,
    query_weight,
    key_weight,
    eps,
    N_QUERIES: tl.constexpr,
    N_KEYS: tl.constexpr,
    SIZE: tl.constexpr,
    HALF: tl.constexpr,
    HEAD_BLOCK: tl.constexpr,
    BLOCK: tl.constexpr,
):
    row = tl.program_id(0).to(tl.int64)
    head = (tl.program_id(1) * HEAD_BLOCK + tl.arange(0, HEAD_BLOCK))[:, None]
    columns = tl.arange(0, BLOCK)[None, :]
    in_half = columns < HALF
    inside = in_half & (head < N_QUERIES + N_KEYS)
    at = heads + (row * (N_QUERIES + 2 * N_KEYS) + head) * SIZE + columns
    low, high = _load_halves(at, inside, HALF)
    if query_weight is not None:
        factor = tl.rsqrt(tl.sum(low * low + high * high, 1) / (2 * HALF) + eps)[:, None]
        query_low, query_high = _load_halves(query_weight + columns, in_half, HALF)
        key_low, key_high = _load_halves(key_weight + columns, in_half, HALF)
        low = low * factor * tl.where(head < N_QUERIES, query_low, key_low)
        high = high * factor * tl.where(head < N_QUERIES, query_high, key_high)
    cosine_low, cosine_high = _load_halves(cosine + row * (2 * HALF) + columns, in_half, HALF)
    sine_low, sine_high = _load_halves(sine + row * (2 * HALF) + columns, in_half, HALF)
    dtype = heads.dtype.element_ty
    tl.store(at, (low * cosine_low - high * sine_low).to(dtype), inside)
    tl.store(at + HALF, (high * cosine_high + low * sine_high).to(dtype), inside)


@triton.jit
def _load_halves(at, inside, HALF: tl.constexpr):
    return tl.load(at, inside, 0.0).to(tl.float32), tl.load(at + HALF, inside, 0.0).to(tl.float32)


@triton.jit
def silu_mul(gate_up, out, scales, WIDTH: tl.constexpr, BLOCK: tl.constexpr):
    row = tl.program_id(0).to(tl.int64)
    columns = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    inside = columns < WIDTH
    gate, up = _load_halves(gate_up + row * (2 * WIDTH) + columns, inside, WIDTH)
    product = gate / (1.0 + tl.exp(-gate)) * up
    _store_row(product.to(gate_up.dtype.element_ty), out + row * WIDTH + columns, scales, inside)


@triton.jit
def norm(x, weight, out, offset, eps, WIDTH: tl.constexpr, BLOCK: tl.constexpr):
    columns = tl.arange(0, BLOCK)
    inside = columns < WIDTH
    at = tl.program_id(0).to(tl.int64) * WIDTH + columns
    row = tl.load(x + at, inside, 0.0).to(tl.float32)
    normed = row * tl.rsqrt(tl.sum(row * row, 0) / WIDTH + eps)
    if weight is not None:
        normed *= offset + tl.load(weight + columns, inside, 0.0).to(tl.float32)
    tl.store(out + at, normed.to(out.dtype.element_ty), inside)


@triton.jit
def gate_mul(gate, up, IS_GELU: tl.constexpr, WIDTH: tl.constexpr, BLOCK: tl.constexpr):
    columns = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    inside = columns < WIDTH
    at = tl.program_id(0).to(tl.int64) * WIDTH + columns
    x = tl.load(gate + at, inside, 0.0).to(tl.float32)
    logit = x
    if IS_GELU:
        logit = 1.5957691216057308 * x * (1.0 + 0.044715 * x * x)
    product = x / (1.0 + tl.exp(-logit)) * tl.load(up + at, inside, 0.0).to(tl.float32)
    tl.store(gate + at, product.to(gate.dtype.element_ty), inside)


@triton.jit
def quantize_rows(x, values, scales, WIDTH: tl.constexpr, BLOCK: tl.constexpr):
    columns = tl.arange(0, BLOCK)
    inside = columns < WIDTH
    at = tl.program_id(0).to(tl.int64) * WIDTH + columns
    _store_row(tl.load(x + at, inside, 0.0), values + at, scales, inside)


@triton.jit
def _store_row(row, at, scales, inside):
    """Store `row`. With `scales`, it is the program's whole row, and is stored in FP8."""
    if scales is None:
        tl.store(at, row, inside)
    else:
        wide = row.to(tl.float32)
        # The maximum skips NaN and the conversion saturates, so a NaN is passed on in the scale.
        magnitude = tl.where(wide == wide, tl.abs(wide), float("inf"))
        scale = tl.maximum(tl.div_rn(tl.max(magnitude, 0), FP8_MAX), MIN_SCALE)
        tl.store(scales + tl.program_id(0), scale)
        tl.store(at, tl.div_rn(wide, scale).to(at.dtype.element_ty), inside)


@triton.jit
def sum_experts(
    outputs, places, weights, out, N_TAKEN: tl.constexpr, WIDTH: tl.constexpr, BLOCK: tl.constexpr
):
    row = tl.program_id(0).to(tl.int64)
    columns = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    inside = columns < WIDTH
    total = tl.zeros([BLOCK], tl.float32)
    for taken in tl.static_range(N_TAKEN):
        place = tl.load(places + row * N_TAKEN + taken)
        weight = tl.load(weights + row * N_TAKEN + taken).to(tl.float32)
        total += weight * tl.load(outputs + place * WIDTH + columns, inside, 0.0).to(tl.float32)
    tl.store(out + row * WIDTH + columns, total.to(out.dtype.element_ty), inside)
