"""Finds the bucket sizes: the row counts at which kernels give a row bitwise the same result.

Matmuls are tested on the model's weights. For elementwise CPU kernels, the row counts follow from
how ATen divides the work among threads.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import linear

from cluster.engine.batch.padding import round_up_to_bucket
from cluster.engine.invariance.weight_layout import Matmul, get_input_dtype, list_linear_layers

GPU_ROW_STEP = 256
"""On a GPU, each batch is padded to a multiple of this many tokens, for batch invariance."""
GPU_FINE_ROW_STEP = 16
"""The step on a GPU whose matmuls do not depend on the row count. With fewer rows, torch's
reductions would."""
GPU_FEW_ROWS = 1024
"""cuBLAS changes its kernel most often below this row count."""

ANCHOR_ROWS = 2048
"""The reference row count for batch invariance on a CPU. Batches are padded only to sizes at which
a matmul gives each row the same result as at this size. It is a constant, so that rewards do not
depend on `token_budget`."""

GPU_ANCHOR_ROWS = 4096
"""The reference row count on a GPU. It is a constant, so that rewards depend neither on
`token_budget` nor on the memory that was free at load."""

_SHIFTS = (0, 1, 2, 3, 5, 7, 13)

ROW_STEP = 128
"""CPU batches of up to `ANCHOR_ROWS` tokens are padded to a multiple of this."""
FINE_ROW_STEP = 64
"""The step if the thread count is not a power of two, and the smallest padded size."""

_PERIOD = 61
"""The test input of a matmul repeats this many distinct random rows. The number is prime, so each
row appears at every position within the blocks that a kernel processes."""

_CANCELLING_SCALE = 2.0**24
"""A power of two, so that scaling a weight by it is exact."""

LARGE_PROBE_FLOPS = 1e12
"""The FLOP budget for testing whether batch sizes above `ANCHOR_ROWS` are batch-invariant. Only
long conversations need those sizes. A time limit instead would make the accepted sizes depend on
how busy the machine was."""

LANES = 32
"""The number of elements in the widest SIMD vector (bfloat16 in AVX-512). It is a multiple of every
narrower vector's length."""
GRAIN = 32768
"""ATen uses at most one thread per this many elements (at::internal::GRAIN_SIZE)."""


def candidate_sizes(device_type: str, token_budget: int) -> tuple[int, ...]:
    """Return the token counts that batches could be padded to, before any invariance test."""
    if device_type == "cpu":
        return tuple(list_cpu_sizes(token_budget))
    return tuple(
        range(GPU_ROW_STEP, -(-token_budget // GPU_ROW_STEP) * GPU_ROW_STEP + 1, GPU_ROW_STEP)
    )


def list_fine_sizes(largest: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the multiples of `GPU_FINE_ROW_STEP` up to `largest`, and those of them to test."""
    sizes = tuple(range(GPU_FINE_ROW_STEP, largest + 1, GPU_FINE_ROW_STEP))
    n_few = GPU_FEW_ROWS // GPU_FINE_ROW_STEP
    return sizes, (*sizes[:n_few], *sizes[n_few :: n_few + 1])


@torch.inference_mode()
def select_agreeing_sizes(
    module: Any, sizes: tuple[int, ...], matmuls: Sequence[Matmul] | None = None
) -> tuple[int, ...]:
    """Return the `sizes` at which each matmul gives a row the same result as at `GPU_ANCHOR_ROWS`.

    `sizes` are ascending row counts. Each is tested with the rows shifted by several offsets, which
    also rejects a size at which a row's result depends on its position.
    """
    device = next(module.parameters()).device
    generator = torch.Generator(device).manual_seed(0)
    for layer in _select_distinct(matmuls or list_linear_layers(module.base_model)):
        if sizes:
            rows = torch.randn(
                GPU_ANCHOR_ROWS, layer.in_features, generator=generator, device=device
            )
            sizes = _select_for_layer(layer, rows.to(get_input_dtype(layer)), sizes)
    return sizes


def _select_for_layer(layer: Matmul, anchor: Tensor, sizes: tuple[int, ...]) -> tuple[int, ...]:
    n_rows = sizes[-1] + _SHIFTS[-1]
    rows, expected = (_repeat(x, n_rows) for x in (anchor, _apply(layer, anchor, len(anchor))))

    def agrees(size: int) -> bool:
        return all(
            torch.equal(_apply(layer, rows[shift:], size), expected[shift : shift + size])
            for shift in _SHIFTS
        )

    # Largest first: torch's allocator can reuse a block only for a tensor that is not larger.
    return tuple(filter(agrees, sizes[::-1]))[::-1]


def list_cpu_sizes(largest: int, step: int = ROW_STEP) -> list[int]:
    """Return the token counts that CPU batches could be padded to, before any invariance test.

    The sizes reach at least `ANCHOR_ROWS` and `largest`. Beyond 1,024 rows, each size is at most an
    eighth larger than the previous one.

    Args:
        step: The step between the sizes up to `ANCHOR_ROWS`.
    """
    sizes = [FINE_ROW_STEP, *range(ROW_STEP, ANCHOR_ROWS + 1, step)]
    while sizes[-1] < largest:
        step = 1 << (sizes[-1].bit_length() - 4)
        sizes.append(sizes[-1] + step)
    return sizes


class RowProbe:
    """Tests which row counts are batch-invariant for the matmuls of `layers` on a CPU.

    A row count passes if each row's result is bitwise the same as at the reference count,
    `ANCHOR_ROWS`. Each distinct shape of `layers` is tested with a repeating pattern of random
    rows, and the outcome for each size is cached.
    """

    def __init__(self, layers: Sequence[Matmul], widths: Collection[int] = ()) -> None:
        self._widths = widths
        self._layers = _select_distinct(layers)
        self.n_weights = sum(layer.in_features * layer.out_features for layer in self._layers)
        self._samples: list[tuple[Matmul, Tensor, Tensor]] = []
        self._outcomes: dict[int, bool] = {}

    def list_candidates(self, largest: int, step: int = ROW_STEP) -> tuple[int, ...]:
        return tuple(_limit_work(list_cpu_sizes(largest, step), self.n_weights))

    @torch.inference_mode()
    def matches_anchor(self, n_rows: int) -> bool:
        if not self._outcomes:
            self._outcomes[ANCHOR_ROWS] = self._run_anchor()
        if n_rows not in self._outcomes:
            self._outcomes[n_rows] = self._outcomes[ANCHOR_ROWS] and all(
                torch.equal(_apply(layer, _repeat(rows, n_rows), n_rows), _repeat(outputs, n_rows))
                for layer, rows, outputs in self._samples
            )
        return self._outcomes[n_rows]

    def confirm(self, sizes: tuple[int, ...], n_rows: int) -> tuple[int, ...]:
        """Find the smallest batch-invariant size that can hold `n_rows` rows.

        `sizes` are the row counts to which batches are padded. They are tested until one passes.

        Returns:
            `sizes` without those that failed.
        """
        n_rows = (n_rows - 1) % sizes[-1] + 1
        chosen = next(size for size in sizes if size >= n_rows and self.matches_anchor(size))
        return tuple(size for size in sizes if not n_rows <= size < chosen)

    def find_padding(self, sizes: tuple[int, ...], n_rows: int) -> int:
        """Find a batch-invariant row count to pad `n_rows` to, testing `sizes` as needed.

        If a batch exceeds the largest size, its matmuls run in pieces. Its elementwise kernels
        still run on all rows at once, so the total must also pass `select_vector_aligned`.
        """
        for _ in range(2 * len(sizes)):
            sizes = self.confirm(sizes, n_rows)
            total = round_up_to_bucket(n_rows, sizes)
            if total <= sizes[-1] or select_vector_aligned(
                (total,), self._widths, torch.get_num_threads()
            ):
                break
            n_rows = total + 1
        return total

    def _run_anchor(self) -> bool:
        generator = torch.Generator().manual_seed(0)
        for layer in self._layers:
            rows = torch.randn(_PERIOD, layer.in_features, generator=generator).to(
                get_input_dtype(layer)
            )
            if rows.dtype is torch.bfloat16 and isinstance(layer, nn.Linear):
                _add_cancelling_terms(rows[::4], layer.weight, generator)
            outputs = _apply(layer, _repeat(rows, ANCHOR_ROWS), ANCHOR_ROWS)
            if not torch.equal(outputs, _repeat(outputs[:_PERIOD], ANCHOR_ROWS)):
                return False
            self._samples.append((layer, rows, outputs[:_PERIOD].clone()))
        return True


def _add_cancelling_terms(rows: Tensor, weight: Tensor, generator: torch.Generator) -> None:
    """Change `rows` in place, so that one output of each reveals the order of its sum.

    Rounding to bfloat16 hides nearly all effects of that order, so a small matmul could pass by
    chance. Two huge terms that cancel exactly make the float32 sum lose enough bits to show it.
    """
    n_outputs, n_inputs = weight.shape
    for row in rows if n_inputs > 1 else ():
        weights = weight[torch.randint(n_outputs, (), generator=generator)]
        i, j = torch.randperm(n_inputs, generator=generator)[:2]
        row[i], row[j] = _CANCELLING_SCALE * weights[j], -_CANCELLING_SCALE * weights[i]


def find_agreeing_sizes(
    layers: Sequence[Matmul], largest: int, step: int = ROW_STEP
) -> tuple[int, ...]:
    """Return the row counts at which the CPU matmuls of `layers` give each row the same result.

    The reference is the result at `ANCHOR_ROWS` rows. Sizes are checked up to about `largest`, and
    at least up to `ANCHOR_ROWS`. The result is empty if a row's result depends on its position even
    at `ANCHOR_ROWS`.
    """
    probe = RowProbe(layers)
    return tuple(filter(probe.matches_anchor, probe.list_candidates(largest, step)))


def _limit_work(sizes: Sequence[int], n_weights: int) -> list[int]:
    """Return as many leading `sizes` as can be tested within the budget `LARGE_PROBE_FLOPS`."""
    work = accumulate(2.0 * n * n_weights if n > ANCHOR_ROWS else 0.0 for n in sizes)
    return [n for n, spent in zip(sizes, work, strict=True) if spent <= LARGE_PROBE_FLOPS]


def _select_distinct(layers: Sequence[Matmul]) -> list[Matmul]:
    """Return one layer for each combination of type, shape, bias and layout among `layers`."""
    return list({_describe_kind(layer): layer for layer in layers}.values())


def _describe_kind(layer: Matmul) -> tuple[object, ...]:
    shape = layer.in_features, layer.out_features
    strides = next(layer.parameters()).stride()
    return type(layer), shape, layer.bias is None, strides, getattr(layer, "layout", None)


def _apply(layer: Matmul, rows: Tensor, n_rows: int) -> Tensor:
    """Run the layer's kernel on the first `n_rows` rows, without its hooks."""
    if type(layer) is nn.Linear:
        return linear(rows[:n_rows], layer.weight, layer.bias)
    output: Tensor | tuple[Tensor, ...] = layer.forward(rows[:n_rows])
    return output if isinstance(output, Tensor) else output[0]  # A router also returns its choices.


def _repeat(rows: Tensor, n_rows: int) -> Tensor:
    return rows.repeat(-(-n_rows // len(rows)), 1)[:n_rows]


def find_invariant_cpu_sizes(
    layers: Sequence[Matmul], largest: int, widths: Collection[int]
) -> tuple[int, ...]:
    """Return the row counts at which both matmuls and elementwise CPU kernels are batch-invariant.

    The counts go up to about `largest`, and hold only for torch's current number of threads.

    Args:
        widths: The column counts of the activations between the `layers`.
    """
    sizes = find_agreeing_sizes(layers, largest, choose_row_step())
    return select_vector_aligned(sizes, widths, torch.get_num_threads())


def choose_row_step() -> int:
    """Return the spacing of the token counts to which CPU batches may be padded.

    The spacing is finer if the thread count is not a power of two, because few sizes are then
    batch-invariant.
    """
    threads = torch.get_num_threads()
    return FINE_ROW_STEP if threads & (threads - 1) else ROW_STEP


def select_vector_aligned(
    sizes: tuple[int, ...], widths: Collection[int], threads: int
) -> tuple[int, ...]:
    """Return the row counts in `sizes` at which elementwise CPU kernels are batch-invariant.

    That requires every thread to get whole SIMD vectors, for rows of each of the `widths`. A
    partial vector runs through scalar code, whose exp rounds differently. ATen gives each thread an
    equal share of the elements, and uses at most one thread per `GRAIN` elements.
    """
    return tuple(
        size for size in sizes if all(_has_whole_vectors(size, w, threads) for w in widths)
    )


def _has_whole_vectors(n_rows: int, width: int, threads: int) -> bool:
    n = n_rows * width
    parts = min(threads, -(-n // GRAIN))
    part = -(-n // parts)
    return part % LANES == 0 and (parts == 1 or width % LANES == 0 or part % width == 0)
