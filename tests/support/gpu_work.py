"""Counts the kernels, FLOPs and bytes of the engine's GPU path, on meta tensors."""

from dataclasses import dataclass
from functools import cache, partial

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from cluster.config import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.batch.padding import pad_rows
from cluster.engine.engine import Engine
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.forward.prefix_cache import PrefixCache, SlotFormat
from cluster.engine.invariance import candidate_sizes
from cluster.engine.kernels import gpu
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.lab.bench.op_counter import META, Kernel, OpCounter, count_bytes, tensors_in
from cluster.types import Encoding

CACHE_BYTES = 16 * 2**30
TRITON_KINDS = {"attend": "attention", "store": "gather"}


@dataclass(frozen=True)
class BatchShape:
    """`prompts` prompts of `prompt` tokens, each with `n` responses of `response` tokens."""

    prompts: int
    prompt: int
    n: int
    response: int
    cached: bool = False

    def make_encodings(self, vocab_size):
        rng = np.random.default_rng(0)
        encodings = []
        for _ in range(self.prompts):
            prompt = rng.integers(0, vocab_size, self.prompt, dtype=np.int32)
            for _ in range(self.n):
                response = rng.integers(0, vocab_size, self.response, dtype=np.int32)
                encodings.append(Encoding(np.concatenate([prompt, response]), self.prompt))
        return encodings


@dataclass(frozen=True)
class Work:
    counter: OpCounter
    batches: list

    @property
    def rows(self):
        return sum(batch.n_unique_tokens for batch in self.batches)

    @property
    def matmul_flops(self):
        return sum(kernel.flops for kernel in self.counter.kernels)

    def bytes_of(self, *kinds):
        return sum(kernel.bytes for kernel in self.counter.kernels if kernel.kind in kinds)


class TritonLaunches(TorchFunctionMode):
    """Counts each Triton launch as one kernel, and does not run it."""

    def __init__(self, counter):
        super().__init__()
        self._counter = counter

    def __torch_function__(self, func, types, args=(), kwargs=None):
        if func is not gpu.launch:
            return func(*args, **(kwargs or {}))
        name, _, arguments, _, in_place = args
        moved = sum(map(count_bytes, tensors_in(arguments))) + in_place * count_bytes(arguments[0])
        if name == "store":  # It writes what it reads, at addresses that are in a tensor.
            moved *= 2
        kind = TRITON_KINDS.get(name, "elementwise")
        return self._counter.launch([Kernel(name, kind, 0.0, moved)])


class CountingRecorder:
    """Emulates CUDA graph capture: each replay counts the captured kernels as one launch."""

    is_broken = False

    def __init__(self, counter):
        self._counter = counter

    def record(self, run):
        self._counter.reset()
        result = run()
        return partial(self._counter.launch, list(self._counter.kernels)), result


def count_work(module, numerics, shape, token_budget=16_384, graph_rows=0):
    """Return the work of one scoring call, with a CUDA graph of `graph_rows` rows if given."""
    engine = _build_engine(module, numerics, token_budget)
    encodings = shape.make_encodings(module.config.vocab_size)
    if shape.cached:
        prompts = [Encoding(encoding.input_ids[: shape.prompt]) for encoding in encodings]
        with engine.prefix_cache.use(engine.pack_batch(prompts), prompts):
            pass
    forward = engine.forward
    batches = []
    with torch.inference_mode(), OpCounter() as counter, TritonLaunches(counter):
        if graph_rows:
            forward = forward.vary(graph_sizes=(graph_rows,))
            forward.capture_graphs(CountingRecorder(counter))
            counter.reset()
        for indices in engine.plan_batches(encodings):
            members = [encodings[i] for i in indices]
            batch = engine.pack_batch(members)
            with engine.prefix_cache.use(batch, members) as access:
                forward.compute_rewards(batch, access)
            batches.append(pad_rows(batch, forward.plan.row_sizes))
    return Work(counter, batches)


def _build_engine(module, numerics, token_budget):
    """Return an engine with the plan of a GPU on which every self-check passes."""
    model = LoadedModel.of(module)
    config = EngineConfig(model="tiny", numerics=numerics, token_budget=token_budget)
    sizes = candidate_sizes("cuda", token_budget) if numerics == "invariant" else ()
    plan = Plan("tree", numerics, fused_kernels="triton", row_sizes=sizes)
    engine = Engine(PackedForward(model, plan), _load_encoder(), config)
    heads = 2 * module.config.num_key_value_heads, module.config.head_dim
    slot = SlotFormat(heads, model.dtype, META)
    layout = dict.fromkeys(range(module.config.num_hidden_layers), slot)
    engine.prefix_cache = PrefixCache(CACHE_BYTES, layout)
    return engine


@cache
def _load_encoder():
    return ChatEncoder.load(EngineConfig(model="tiny"))
