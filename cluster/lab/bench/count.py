"""`bench engine --count`: the kernels, FLOPs and bytes of the GPU path, and a roofline estimate.

The engine's real batch planning, prefix cache and forward pass run on PyTorch meta tensors, so no
GPU is needed. A kernel's estimated time is the longer of its FLOPs at the device's peak rate and
its bytes at the device's bandwidth. Kernels run one after another. Meanwhile, the host launches at
most one per `Peaks.launch_s` seconds, and the slower side sets the total. The result is not a
measurement, but a lower bound on the time, for comparing versions of the code.

`bench engine --preset 8b --count h200` prints a table for Llama-3-8B with `invariant` numerics and
a token budget of 16,384.

- Rows is the number of tokens that are computed, after prefix sharing and padding.
- GB is the total memory traffic. Other GB is the traffic outside matmuls and attention, including
  cache writes; it is the sum of `gather` and `elementwise` in the `--json` output.
- ms is a lower bound, not a measurement. It comes from the data sheet of an H200 (989 TFLOP/s, 4.8
  TB/s), with attention at 35% of the peak and 9 us per kernel launch. Triton and attention
  launches cost the host more, so small batches are slower than this without CUDA graphs.
- Of peak is the useful FLOP/s, without padding, as a share of the data sheet's peak.

The number of kernels in a forward pass does not depend on the batch. FP8 adds kernels, and a
conversation that exceeds the token budget splits its matmuls into pieces. Attention's traffic
counts only the batch's own keys, once.

The host does not synchronize with the GPU until it reads the rewards. The estimate excludes packing
on the host, and assumes the launch cost of torch's eager operators.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, get_args

import numpy as np
import torch

from cluster.config import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.batch.packing import Batch, pack
from cluster.engine.batch.padding import pad_rows
from cluster.engine.engine import Engine
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.forward.prefix_cache import PrefixCache, SlotFormat
from cluster.engine.forward.transformers_forward import TransformersForward
from cluster.engine.invariance import candidate_sizes
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.lab.bench.models import Preset, build, flops_per_token
from cluster.lab.bench.op_counter import CountingRecorder, FusedKernels, Kernel, Kind, OpCounter
from cluster.types import Encoding, Numerics

META = torch.device("meta")
GRAPH_ROWS = 512
"""Batches with at most this many tokens, including padding, are also counted with CUDA graphs."""
CACHE_BYTES = 16 * 2**30
"""About the default size of the prefix cache for an 8B model on an 80 GB GPU."""


@dataclass(frozen=True, slots=True)
class Peaks:
    """A GPU's peak compute (FLOP/s) and memory bandwidth (bytes/s), for roofline estimates.

    Attributes:
        launch_s: Host seconds per kernel launch. The default is that of eager PyTorch, which took
            0.4 ms for the 44 kernels of a layer on an AMD EPYC core.
    """

    name: str
    matmul_flops: float
    attention_flops: float
    bytes_per_s: float
    launch_s: float = 9e-6


DEVICES = {
    # Dense bf16 FLOP/s and memory bandwidth are from NVIDIA's data sheets (SXM). FlashAttention-2
    # reaches 35% of an H100's peak (arXiv 2407.08608, abstract).
    "h100": Peaks("H100 SXM", 989.4e12, 0.35 * 989.4e12, 3.35e12),
    "h200": Peaks("H200 SXM", 989.4e12, 0.35 * 989.4e12, 4.8e12),
}


@dataclass(frozen=True, slots=True)
class BatchShape:
    """The shape of a scoring call: a number of prompts, each with several responses.

    Attributes:
        prompts: The number of prompts.
        prompt: The length of each prompt in tokens.
        n: The number of responses per prompt.
        response: The length of each response in tokens.
        cached: Whether the prompts are already in the prefix cache. This has no effect in
            `reference` numerics, which use no cache.
    """

    name: str
    prompts: int
    prompt: int
    n: int
    response: int
    cached: bool = False

    def encodings(self, vocab_size: int) -> list[Encoding]:
        """Return one sequence of seeded random token ids per response, including its prompt."""
        rng = np.random.default_rng(0)
        encodings = []
        for _ in range(self.prompts):
            prompt = rng.integers(0, vocab_size, self.prompt, dtype=np.int32)
            for _ in range(self.n):
                response = rng.integers(0, vocab_size, self.response, dtype=np.int32)
                encodings.append(Encoding(np.concatenate([prompt, response]), self.prompt))
        return encodings


SHAPES = (
    BatchShape("one conversation", 1, 900, 1, 300),
    BatchShape("8 responses to a prompt", 1, 300, 8, 300),
    BatchShape("one response, prompt cached", 1, 300, 1, 300, cached=True),
    BatchShape("one short response, prompt cached", 1, 900, 1, 100, cached=True),
    BatchShape("16 responses to a prompt", 1, 600, 16, 400),
    BatchShape("half-full batch", 4, 448, 8, 200),
    BatchShape("full batch", 8, 448, 8, 200),
    BatchShape("96 unrelated conversations", 96, 120, 1, 50),
    BatchShape("160 responses, prompt of 3,900 tokens cached", 1, 3900, 160, 100, cached=True),
    BatchShape("one conversation of 5,000 tokens", 1, 4700, 1, 300),
    BatchShape("64 responses to a 32k prompt", 1, 32_768, 64, 200),
)


def count_forward(
    preset: Preset,
    device: str = "h200",
    token_budget: int = 16_384,
    shapes: Sequence[BatchShape] = SHAPES,
) -> dict[str, Any]:
    """Count the GPU kernels, FLOPs and bytes of scoring each of `shapes`, without a GPU.

    Each shape is counted in every numerics mode of the engine. Returns a JSON-serializable dict.

    Args:
        device: The GPU whose peak rates the time estimate uses, as a key of `DEVICES`.
        token_budget: The maximum number of computed tokens per forward pass.
    """
    peaks = DEVICES[device]
    module = build(preset, META)
    rows = []
    for shape in shapes:
        for numerics in get_args(Numerics):
            row = count(module, numerics, shape, token_budget, peaks)
            rows.append(row)
            if numerics != "reference" and row["rows"] <= GRAPH_ROWS:
                rows.append(count(module, numerics, shape, token_budget, peaks, graphs=True))
    return {
        "bench": "count",
        "preset": preset,
        "device": peaks.name,
        "peaks": {name: getattr(peaks, name) for name in Peaks.__slots__ if name != "name"},
        "rows": rows,
    }


def count(
    module: Any,
    numerics: Numerics,
    shape: BatchShape,
    token_budget: int,
    peaks: Peaks,
    graphs: bool = False,
) -> dict[str, Any]:
    """Count the kernels, FLOPs and bytes of all forward passes of one scoring call.

    Args:
        module: A Transformers model on the meta device.
        graphs: Whether the forward pass is replayed from CUDA graphs.
    """
    engine = _build_engine(module, numerics, token_budget)
    encodings = shape.encodings(module.config.vocab_size)
    if shape.cached:
        prompts = [Encoding(encoding.input_ids[: shape.prompt]) for encoding in encodings]
        with engine.prefix_cache.use(engine.pack_batch(prompts), prompts):
            pass
    # Useful work is that of the distinct tokens that are not cached, without padding.
    unique = pack(encodings, "fast") if numerics == "reference" else engine.pack_batch(encodings)
    useful_flops = flops_per_token(module) * unique.n_unique_tokens
    useful_flops += attention_flops(unique, module.config)
    last = module.base_model.layers[-1]  # After its attention, only last tokens are computed.
    pruned = sum(p.numel() for p in (*last.self_attn.o_proj.parameters(), *last.mlp.parameters()))
    useful_flops -= 2 * pruned * (unique.n_unique_tokens - len(encodings))
    # `reference` runs one sequence at a time. All have the same length, so one is counted.
    n_repeats = len(encodings) if numerics == "reference" else 1
    counter, batches = _run_counted(engine, encodings[: len(encodings) // n_repeats], graphs)
    kernels = counter.kernels
    attention = sum(attention_flops(batch, module.config) for batch in batches)
    seconds = n_repeats * forward_s(kernels, attention, peaks, counter.launches)
    return {
        "shape": shape.name,
        "numerics": numerics,
        "graphs": graphs,
        "sequences": len(encodings),
        "tokens": unique.n_tokens,
        "unique_tokens": unique.n_unique_tokens,
        "forwards": n_repeats * len(batches),
        "rows": n_repeats * sum(batch.n_unique_tokens for batch in batches),
        "kernels": n_repeats * len(kernels),
        "launches": n_repeats * counter.launches,
        "host_copies": n_repeats * counter.host_copies,
        "host_syncs": n_repeats * counter.host_syncs,
        "matmul_flops": n_repeats * sum(kernel.flops for kernel in kernels),
        "attention_flops": n_repeats * attention,
        "bytes": {kind: n_repeats * _bytes_of_kind(kernels, kind) for kind in get_args(Kind)},
        "seconds": seconds,
        "host_bound": counter.launches * peaks.launch_s > device_s(kernels, attention, peaks),
        "tokens_per_s": unique.n_tokens / seconds,
        "fraction_of_peak": useful_flops / seconds / peaks.matmul_flops,
    }


def _build_engine(module: Any, numerics: Numerics, token_budget: int) -> Engine:
    """Build an engine around the meta-device model `module`, configured as it would be on a GPU.

    A real engine enables some optimizations only after checking them at load time. Here, all those
    checks are assumed to pass.
    """
    model = LoadedModel.of(module)
    config = EngineConfig(model="tiny", numerics=numerics, token_budget=token_budget)
    if numerics == "reference":
        own = TransformersForward(model, model.transformers_attention)
        return Engine(own, _load_encoder(), config)
    sizes = candidate_sizes("cuda", token_budget) if numerics == "invariant" else ()
    plan = Plan("tree", numerics, fused_kernels="triton", row_sizes=sizes)
    engine = Engine(PackedForward(model, plan), _load_encoder(), config)
    heads = 2 * module.config.num_key_value_heads, module.config.head_dim
    slot = SlotFormat(heads, model.dtype, META)
    layout = dict.fromkeys(range(module.config.num_hidden_layers), slot)
    engine.prefix_cache = PrefixCache(CACHE_BYTES, layout)
    return engine


@cache
def _load_encoder() -> ChatEncoder:
    """Load the built-in model's tokenizer and chat template, only because `Engine` needs them."""
    return ChatEncoder.load(EngineConfig(model="tiny"))


@torch.inference_mode()
def _run_counted(
    engine: Engine, encodings: Sequence[Encoding], graphs: bool
) -> tuple[OpCounter, list[Batch]]:
    """Run `encodings` as `Engine.score` does, counting kernels, FLOPs and bytes.

    Returns the counter and the padded batches.
    """
    forward = engine.forward
    sizes = forward.plan.row_sizes if isinstance(forward, PackedForward) else ()
    batches = []
    with OpCounter() as counter, FusedKernels(counter):
        if graphs:
            assert isinstance(forward, PackedForward)
            padded = pad_rows(engine.pack_batch(encodings), candidate_sizes("cuda", GRAPH_ROWS))
            sizes = (padded.n_unique_tokens,)
            forward = forward.vary(graph_sizes=sizes)
            forward.capture_graphs(CountingRecorder(counter))
            counter.reset()
        for indices in engine.plan_batches(encodings):
            members = [encodings[i] for i in indices]
            batch = engine.pack_batch(members)
            with engine.prefix_cache.use(batch, members) as access:
                forward.compute_rewards(batch, access)
            batches.append(pad_rows(batch, sizes))
    return counter, batches


def forward_s(
    kernels: Sequence[Kernel], attention_flops: float, peaks: Peaks, launches: int
) -> float:
    """Return the roofline seconds of a forward pass: the longer of GPU time and launch time."""
    return max(device_s(kernels, attention_flops, peaks), launches * peaks.launch_s)


def device_s(kernels: Sequence[Kernel], attention_flops: float, peaks: Peaks) -> float:
    """Return the roofline seconds that the GPU needs to run `kernels` one after another.

    Args:
        attention_flops: The attention FLOPs of all layers, which `kernels` do not include.
    """
    others = sum(
        max(k.flops / peaks.matmul_flops, k.bytes / peaks.bytes_per_s)
        for k in kernels
        if k.kind != "attention"
    )
    moved = _bytes_of_kind(kernels, "attention") / peaks.bytes_per_s
    return others + max(attention_flops / peaks.attention_flops, moved)


def _bytes_of_kind(kernels: Sequence[Kernel], kind: Kind) -> float:
    return sum(k.bytes for k in kernels if k.kind == kind)


def attention_flops(batch: Batch, config: Any) -> float:
    """Return the attention FLOPs of `batch`: 4 x hidden size per query-key pair and layer."""
    spans = ((s.depth, s.end - s.start) for s in batch.computed)
    pairs = sum(n * depth + n * (n + 1) // 2 for depth, n in spans)
    layers: int = config.num_hidden_layers
    width: int = config.hidden_size
    return 4.0 * pairs * width * layers
