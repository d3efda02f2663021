"""Values for the emulated GPU, whose kernels compute nothing.

Each operator first runs its real CUDA host code, and is then computed by the CPU in the same
memory. Matmuls and attention use float64. This tests the engine's logic, and says nothing about the
rounding of a real kernel.
"""

from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import torch
from support import tree_kernels
from support.varlen import emulated
from torch.nn.attention.varlen import AuxRequest
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map

from cluster.engine.kernels import eager, gpu

CPU = torch.device("cpu")
NOT_COMPUTED = (
    *("empty", "new_empty", "set_", "resize_", "record_stream", "lift_fresh", "_has_compatible"),
    *("_local_scalar_dense", "item", "is_nonzero", "is_pinned", "_pin_memory", "pin_memory"),
)
"""Prefixes of the operators that allocate, or that copy through the emulated runtime."""


def on_host(value):
    """Return a CPU tensor at the address of a CUDA tensor, which does not keep it allocated."""
    if isinstance(value, torch.device) and value.type == "cuda":
        return CPU
    if isinstance(value, torch.Generator) and value.device.type == "cuda":
        return torch.Generator().manual_seed(value.initial_seed())
    if not isinstance(value, torch.Tensor) or not value.is_cuda:
        return value
    storage = value.untyped_storage()
    alias = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    tensor = torch.empty(0, dtype=value.dtype, device=CPU)
    return tensor.set_(alias, value.storage_offset(), value.shape, value.stride())


def linear(x, weight, bias=None):
    return x.double() @ weight.double().T + (0 if bias is None else bias)


def attend(query, key, value, q_bounds, k_bounds, max_q, max_k, *options, **_):
    _, scale, window, *_ = *options, None, None, None
    return emulated(
        *(query, key, value, q_bounds, k_bounds, max_q, max_k),
        scale=scale,
        window_size=window or (-1, -1),
        enable_gqa=True,
        return_aux=AuxRequest(lse=True),
    )


def multiply_groups(x, matrices, ends, *_, **__):
    groups = x.tensor_split(ends[:-1].tolist())
    return torch.cat(
        [linear(rows, matrix.T) for rows, matrix in zip(groups, matrices, strict=True)]
    )


OPERATORS = {
    "aten::_grouped_mm": multiply_groups,
    "aten::linear": linear,
    "aten::bmm": lambda a, b: a.double() @ b.double(),
    "aten::histc": lambda x, *others, **options: x.float().histc(*others, **options),
    "aten::mm": lambda a, b: linear(a, b.T),
    "aten::_scaled_mm": lambda a, b, a_scale, b_scale, *_, **__: linear(a, b.T) * a_scale * b_scale,
    "torch_attn::_varlen_attn": attend,
}


def normalize(x, weight, eps):
    return x * torch.rsqrt(x.square().mean(-1, keepdim=True) + eps) * weight


def add_norm(x, delta, weight, out, scales, eps, **_):
    if delta is not None:
        x.copy_(x.float() + delta.float())
    store_rows(normalize(x.double(), weight, eps).to(x.dtype), out, scales)


def rotate(heads, cos, sin, q_weight, k_weight, eps, N_QUERIES, N_KEYS, **_):
    x = heads.double()
    if q_weight is not None:
        weights = torch.cat([q_weight.expand(N_QUERIES, -1), k_weight.expand(N_KEYS, -1)])
        x = normalize(x, weights, eps)
    low, high = x.chunk(2, -1)
    heads.copy_(x * cos[:, None] + torch.cat([-high, low], -1) * sin[:, None])


def silu_mul(gate_up, out, scales, **_):
    gate, up = gate_up.double().chunk(2, -1)
    store_rows((gate / (1 + torch.exp(-gate)) * up).to(gate_up.dtype), out, scales)


def norm(x, weight, out, offset, eps, **_):
    out.copy_(normalize(x.double(), 1 if weight is None else offset + weight.double(), eps))


def gate_mul(gate, up, IS_GELU, **_):
    x = gate.double()
    activated = torch.nn.functional.gelu(x, approximate="tanh") if IS_GELU else x * x.sigmoid()
    gate.copy_(activated * up)


def quantize_rows(x, values, scales, **_):
    store_rows(x, values, scales)


def store_rows(rows, out, scales):
    if scales is not None:
        rows, found = eager.quantize_rows(rows.float())
        scales.copy_(found)
    out.copy_(rows)


def sum_experts(outputs, places, weights, out, **_):
    out.copy_((outputs[places].double() * weights[:, :, None]).sum(1))


def attend_both_ways(query, key, value, out, tiles, by_query, by_key, places, *others, **_):
    center, window, scale = others[2:]
    for row, n_queries, position, first_key, n_keys in tiles.tolist():
        rows = slice(row, row + n_queries)
        span = slice(first_key, first_key + n_keys)
        scores = torch.einsum("qhd,khd->hqk", query[rows].double(), key[span].double())
        distance = torch.arange(position, position + n_queries)[:, None] - torch.arange(n_keys)
        if places is not None:
            place = places[center + distance].long().expand(scores.shape)
            scores += by_query[:, rows].gather(2, place) + by_key[:, span].gather(2, place.mT).mT
        if window is not None:
            scores.masked_fill_(distance.abs() > window, -torch.inf)
        weights = (scale * scores).softmax(-1)
        out[rows] = torch.einsum("hqk,khd->qhd", weights, value[span].double()).flatten(1)


TRITON_KERNELS = tree_kernels.KERNELS | {
    each.__name__: each
    for each in (
        add_norm,
        rotate,
        silu_mul,
        norm,
        gate_mul,
        quantize_rows,
        sum_experts,
        attend_both_ways,
    )
}


def is_sized_by_values(name, args):
    """Return whether a CUDA operator would read its output's size from a kernel's result."""
    if name == "aten::index":
        return args[0].is_cuda and any(x is not None and x.dtype is torch.bool for x in args[1])
    if name == "aten::repeat_interleave":
        return args[0].is_cuda and not any(isinstance(x, int) for x in args[1:2])
    return name in ("aten::nonzero", "aten::unique_consecutive") and args[0].is_cuda


class Values(TorchDispatchMode):
    """Computes each CUDA operator of this thread, or records it while a graph is captured."""

    def __init__(self):
        super().__init__()
        self.recording = None

    def submit(self, step):
        step = torch.inference_mode()(step)
        if self.recording is None:
            step()
        else:
            self.recording.append(step)

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        name = operator._schema.name
        if is_sized_by_values(name, args):
            with torch.inference_mode():
                return tree_map(torch.Tensor.cuda, operator(*tree_map(on_host, args), **kwargs))
        result = operator(*args, **kwargs)
        inputs = [x for x in tree_leaves((args, kwargs)) if isinstance(x, torch.Tensor)]
        outputs = [x for x in tree_leaves(result) if isinstance(x, torch.Tensor)]
        devices = {x.device.type for x in (*inputs, *outputs)}
        is_computed = not name.partition("::")[2].startswith(NOT_COMPUTED)
        if "cuda" not in devices or "meta" in devices or not is_computed:
            return result
        addresses = {x.untyped_storage().data_ptr() for x in inputs}
        with torch.inference_mode():
            args, kwargs = tree_map(on_host, (args, kwargs))
            if name in ("aten::equal", "aten::allclose"):
                return operator(*args, **kwargs)
            targets = {
                i: on_host(output)
                for i, output in enumerate(outputs)
                if output.untyped_storage().data_ptr() not in addresses
            }

        def compute():
            values = tree_leaves(OPERATORS.get(name, operator)(*args, **kwargs))
            for i, value in enumerate(values):
                if i in targets:
                    assert targets[i].shape == value.shape, name
                    targets[i].copy_(value)

        if targets or operator._schema.is_mutable:  # Otherwise the result is a view.
            self.submit(compute)
        return result


@contextmanager
def computed_values():
    """Give values to operators, Triton kernels and CUDA graphs within the block."""
    mode = Values()
    graph = torch.cuda.CUDAGraph

    def launch(name, grid, arguments, constants, in_place=False, original=gpu.launch):
        original(name, grid, arguments, constants, in_place)
        with _disable_current_modes(), torch.inference_mode():
            aliases = [on_host(argument) for argument in arguments]
            mode.submit(lambda: TRITON_KERNELS[name](*aliases, **constants))

    def capture_begin(self, *args, original=graph.capture_begin, **kwargs):
        original(self, *args, **kwargs)
        mode.recording = self.steps = []

    def capture_end(self, original=graph.capture_end):
        mode.recording = None
        original(self)

    def replay(self, original=graph.replay):
        original(self)
        with _disable_current_modes():
            for step in self.steps:
                step()

    with ExitStack() as stack:
        stack.enter_context(patch.object(gpu, "launch", launch))
        for method in (capture_begin, capture_end, replay):
            stack.enter_context(patch.object(graph, method.__name__, method))
        stack.enter_context(mode)
        yield
