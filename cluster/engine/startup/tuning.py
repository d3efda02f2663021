"""The size of the prefix cache, and the trial batches that show how much memory it may take."""

from __future__ import annotations

import numpy as np
import torch

from cluster.config import EngineConfig
from cluster.engine.batch.packing import Batch, pack
from cluster.engine.device.memory_limit import MemoryLimit
from cluster.engine.device.out_of_memory import run_if_it_fits
from cluster.engine.forward.interface import Forward
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.tower import Tower
from cluster.engine.startup.activations import FRAGMENTATION, estimate_activation_bytes
from cluster.engine.startup.footprint import SLACK_BYTES
from cluster.engine.startup.image_memory import estimate_feature_bytes, run_largest_image
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.engine.weights.memory import read_free_bytes
from cluster.types import Encoding

CACHE_SHARE = 0.25
"""The prefix cache's default share of the memory that is free once the weights are loaded. The rest
is for activations, and for a second copy of the weights during a rolling update."""
MAX_CACHE_TOKENS = 2**22
"""The most tokens of a prefix cache whose size is not set: about those of a full request queue."""
OFFLINE_CACHE_BATCHES = 4
"""An `OfflineScorer` gets each group in one call, so by default it caches only a few batches."""
MAX_CPU_CACHE_BYTES = 256 * 2**20
MIN_LIMITED_CACHE_BYTES = 16 * 2**20


def count_useful_tokens(config: EngineConfig, is_offline: bool) -> int:
    """Return the most tokens that the prefix cache on a GPU takes, unless its size is set."""
    is_sized = config.gpu_memory_utilization or config.max_memory_gib
    if is_offline and not is_sized:
        return OFFLINE_CACHE_BATCHES * config.token_budget
    return MAX_CACHE_TOKENS


def resolve_prefix_cache_bytes(
    config: EngineConfig, device: torch.device, activation_bytes: int = 0, n_layers: int = 1
) -> int:
    """Return the size of the prefix cache on `device` in bytes, or 0 if it is disabled.

    Args:
        activation_bytes: The result of `measure_activation_bytes`.
        n_layers: The number of layers whose keys and values are cached.
    """
    if config.numerics == "reference" or config.tensor_parallel > 1:
        return 0
    if config.prompt_cache_mib is not None:
        return config.prompt_cache_mib * 2**20
    free = read_free_bytes(str(device))
    small = min(int(CACHE_SHARE * free), MAX_CPU_CACHE_BYTES)
    if device.type != "cuda":
        return small
    if limit := MemoryLimit(config, device).n_bytes:
        small = MIN_LIMITED_CACHE_BYTES
        free = limit - torch.cuda.memory_reserved(device)
        unused = float(SLACK_BYTES)
    elif config.gpu_memory_utilization is None:
        return int(CACHE_SHARE * free)
    else:
        unused = (1 - config.gpu_memory_utilization) * torch.cuda.mem_get_info(device)[1]
        unused += _count_graph_scratch_bytes(device)
    # Except in `tree` attention, a layer copies the cached tokens that it reads.
    return max(small, int((free - unused - activation_bytes) * n_layers / (n_layers + 1)))


def _count_graph_scratch_bytes(device: torch.device) -> int:
    """Return the memory that torch counts as free, although only CUDA graphs can use it."""
    snapshot = torch.cuda.memory_snapshot()  # type: ignore[no-untyped-call]
    segments = (each for each in snapshot if any(each["segment_pool_id"]))
    own = (each for each in segments if each["device"] == (device.index or 0))
    return sum(each["total_size"] - each["allocated_size"] for each in own)


@torch.inference_mode()
def measure_activation_bytes(
    forward: PackedForward, config: EngineConfig, max_tokens: int, tower: Tower | None = None
) -> int:
    """Run a full batch, and return the GPU memory that it took, if the cache's size depends on it.

    The result is 0 for other configs, and all free memory if the batch does not fit.
    """
    model = forward.model
    device = model.device
    is_sized = config.gpu_memory_utilization or config.max_memory_gib
    is_needed = is_sized and config.prompt_cache_mib is None
    if not is_needed or device.type != "cuda" or not forward.shares_prefixes or model.n_devices > 1:
        return 0
    batch = _build_batch(model, _count_batch_tokens(forward, config), max_tokens)
    before = torch.cuda.memory_allocated(device)
    torch.cuda.reset_peak_memory_stats(device)
    if run_if_it_fits(forward.compute_pooled, batch) is None:
        return read_free_bytes(str(device))
    if not fits_largest_image(tower, max_tokens):
        return read_free_bytes(str(device))
    peak = torch.cuda.max_memory_allocated(device) - before
    if tower is not None:
        peak += estimate_feature_bytes(config, batch.n_tokens, model.dtype.itemsize)
    if not config.max_memory_gib:
        return peak
    # A hard limit also has to allow for fragmentation, and for batches of other shapes.
    text_config = model.module.config.get_text_config()
    estimate = estimate_activation_bytes(config, text_config, config.token_budget)
    return max(estimate, int(FRAGMENTATION * peak))


def fits_full_batch(forward: Forward, config: EngineConfig, max_tokens: int) -> bool:
    """Run a full batch, and return whether there was enough memory."""
    return _fits(
        forward, _build_batch(forward.model, _count_batch_tokens(forward, config), max_tokens)
    )


def fits_longest_chat(forward: Forward, config: EngineConfig, max_tokens: int) -> bool:
    """Run a chat of `max_tokens` if it exceeds a batch, and return whether it had enough memory."""
    is_in_batch = max_tokens <= _count_batch_tokens(forward, config)
    return is_in_batch or _fits(forward, _build_batch(forward.model, max_tokens, max_tokens))


def fits_largest_image(tower: Tower | None, max_tokens: int) -> bool:
    """Run the vision tower, if there is one, and return whether it had enough memory."""
    return tower is None or run_if_it_fits(run_largest_image, tower, max_tokens) is not None


@torch.inference_mode()
def _fits(forward: Forward, batch: Batch) -> bool:
    if isinstance(forward, PackedForward):  # A batch of very short chats does not fit a graph.
        forward = forward.vary(graph_sizes=())
    return run_if_it_fits(forward.compute_rewards, batch) is not None


def _count_batch_tokens(forward: Forward, config: EngineConfig) -> int:
    sizes = forward.plan.row_sizes if isinstance(forward, PackedForward) else ()
    return min((config.token_budget, *sizes[-1:]))


def _build_batch(model: LoadedModel, n_tokens: int, max_tokens: int) -> Batch:
    vocab_size = model.module.config.get_text_config().vocab_size
    ids = np.random.default_rng(0).integers(0, vocab_size, n_tokens, dtype=np.int32)
    return pack([Encoding(ids[at : at + max_tokens]) for at in range(0, n_tokens, max_tokens)])
