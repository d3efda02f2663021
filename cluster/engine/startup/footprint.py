"""The GPU memory that a model needs in all, estimated from its config and its tensors' shapes.

This is the default limit on a shared GPU. It does not depend on free memory, so a replica that
restarts during training takes what it took before. The load then proves that the limit suffices.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from cluster.checkpoint import load_config, resolve_load_dtype
from cluster.checkpoint.formats import is_gemma4
from cluster.config import EngineConfig, find_conflicts
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.device.memory_limit import GIB, MIB, MemoryLimit, count_overhead_bytes
from cluster.engine.device.selection import resolve_device
from cluster.engine.forward.llama_layers import FAMILIES
from cluster.engine.forward.rope_scaling import find_rope_switch_length
from cluster.engine.startup.activations import (
    FRAGMENTATION,
    estimate_activation_bytes,
    estimate_chat_bytes,
    estimate_graph_bytes,
    estimate_probe_bytes,
    get_itemsize,
    has_adapters,
)
from cluster.engine.startup.image_memory import estimate_feature_bytes, estimate_tower_bytes
from cluster.engine.startup.self_checks.batch_invariance import LONG_PROMPT_TOKENS
from cluster.engine.weights.memory import estimate_weight_bytes, list_loaded_tensors
from cluster.errors import ModelRefused

DEFAULT_CACHE_BYTES = 3 * GIB // 4
SLACK_BYTES = GIB // 4
"""Room for cuBLAS's workspaces, and for the allocator's rounding."""
TRIAL_TOKENS = 1024
"""The tokens that a self-check's batch may have beyond its longest chat."""
MIN_ADVISED_TOKENS = 2048
GROWTH_STEPS = 16
"""A limit that grows for adapters does so by their estimate divided by this number."""
WEIGHTS = "its weights"
_LAYER = re.compile(r"\.(\d+)\.")


@dataclass(frozen=True, slots=True)
class _Model:
    """What the estimate reads from a checkpoint.

    Attributes:
        n_embedded: The number of weights outside the layers.
        n_per_layer: The number of weights in the largest layer.
    """

    text: Any
    max_tokens: int
    n_embedded: int
    n_per_layer: int

    @classmethod
    def read(cls, config: EngineConfig) -> _Model:
        by_layer = Counter[int | None]()
        for name, _, n_values in list_loaded_tensors(config):
            by_layer[int(found[1]) if (found := _LAYER.search(name)) else None] += n_values
        text = load_config(config).get_text_config()
        n_embedded = by_layer.pop(None, 0)
        max_tokens = ChatEncoder.load(config).max_tokens
        return cls(text, max_tokens, n_embedded, max(by_layer.values(), default=0))

    @property
    def is_llama_like(self) -> bool:
        is_known = type(self.text).__name__ in {f"{family}Config" for family in FAMILIES}
        return is_known and self.text.hidden_act == "silu"

    def is_fused(self, config: EngineConfig) -> bool:
        """Return whether the plan is sure to have the fused layers. Some adapters cannot."""
        switch = find_rope_switch_length(self.text)
        is_packed = config.numerics != "reference" and (switch or math.inf) >= self.longest(config)
        is_plain = config.tensor_parallel == 1 and not has_adapters(config)
        return self.is_llama_like and is_packed and is_plain and config.layers == "auto"

    def longest(self, config: EngineConfig) -> int:
        return min(self.max_tokens, config.max_tokens or self.max_tokens)

    def estimate_gib(self, config: EngineConfig) -> float:
        config = replace(config, device="cuda", max_tokens=self.longest(config))
        text = self.text
        n_ranks = config.tensor_parallel
        itemsize = get_itemsize(config)
        weights = estimate_weight_bytes(config) or 0
        weights += self.n_embedded * itemsize * (n_ranks - 1) // n_ranks  # not sharded
        if itemsize == 4 and resolve_load_dtype(config).dtype != "float32":
            weights += weights // 2  # They are loaded in 16 bits, as one block.
        # Loading and merging leave gaps of about one layer between the weights.
        gaps = itemsize * self.n_per_layer // n_ranks
        cache = 0
        if n_ranks == 1 and config.numerics != "reference":
            mib = config.prompt_cache_mib
            cache = DEFAULT_CACHE_BYTES + gaps if mib is None else mib * MIB
        is_fused = self.is_fused(config)
        n_trial = min(self.longest(config), LONG_PROMPT_TOKENS) + TRIAL_TOKENS
        forward = max(
            estimate_activation_bytes(config, text, config.token_budget) + cache,
            estimate_chat_bytes(config, text, max(self.longest(config), n_trial), is_fused),
            estimate_probe_bytes(config, text, is_fused),
        )
        if config.images:
            forward = self._add_images(config, forward, cache)
        checks = self._estimate_copy_bytes(config, is_fused) if n_ranks == 1 else 0
        serving = gaps + forward + estimate_graph_bytes(config, text)
        total = weights + max(checks, serving) + SLACK_BYTES + count_overhead_bytes(config)
        return math.ceil(10 * total / GIB) / 10

    def _add_images(self, config: EngineConfig, forward_bytes: int, cache_bytes: int) -> int:
        """Return the peak of a batch with images. The tower runs before the other layers."""
        itemsize = get_itemsize(config)
        longest = self.longest(config)
        tower = int(FRAGMENTATION * estimate_tower_bytes(config, longest, itemsize))
        features = estimate_feature_bytes(config, max(longest, config.token_budget), itemsize)
        return max(forward_bytes, tower + cache_bytes) + features

    def _estimate_copy_bytes(self, config: EngineConfig, is_fused: bool) -> int:
        """Return the memory of the self-checks' copy of the first layers."""
        types = list(getattr(self.text, "layer_types", None) or ())
        n_layers = max([2, *(types.index(each) + 1 for each in types)])
        if is_gemma4(self.text):  # Layers own, store or reuse their keys.
            shares_keys = getattr(self.text, "num_kv_shared_layers", 0)
            n_layers = len(set(types)) * (3 if shares_keys else 1)
        if is_fused and get_itemsize(config) == 2 and not config.quantization:
            return 2 * n_layers * self.n_per_layer + 128 * MIB  # It is merged in 16 bits.
        return int(4 * (n_layers + 0.5) * self.n_per_layer)

    def list_smaller_settings(self, config: EngineConfig) -> Iterator[tuple[str, int]]:
        """Yield the settings that may lower the memory beside the weights, with a value to try."""
        if (longest := self.longest(config)) > MIN_ADVISED_TOKENS:
            yield "max_tokens", max(MIN_ADVISED_TOKENS, min(longest // 2, config.token_budget))
        if config.token_budget > MIN_ADVISED_TOKENS:
            yield "token_budget", max(MIN_ADVISED_TOKENS, config.token_budget // 4)
        if config.prompt_cache_mib:  # By default, the cache only takes what is left.
            yield "prompt_cache_mib", 0
        if config.cuda_graph_rows:
            yield "cuda_graph_rows", 0


def estimate_footprint_gib(config: EngineConfig) -> float:
    """Return a limit per GPU that fits the self-checks, a full batch and the longest chat."""
    return _Model.read(config).estimate_gib(config)


def is_below_default_limit(config: EngineConfig) -> bool:
    return (config.max_memory_gib or math.inf) < estimate_footprint_gib(config)


def estimate_max_tokens_saving_gib(config: EngineConfig) -> float:
    """Return the GiB per GPU that lowering `max_tokens` to `token_budget` would save.

    The result is 0 if `max_memory_gib` is not the default limit, because it then would not follow.
    """
    model = _Model.read(config)
    default = model.estimate_gib(config)
    if config.max_memory_gib not in (None, default):
        return 0
    return round(default - model.estimate_gib(replace(config, max_tokens=config.token_budget)), 1)


def describe_max_tokens_saving(config: EngineConfig) -> str:
    """Return a sentence on what `--max-tokens` would save, or "" if it would save nothing."""
    if (gib := estimate_max_tokens_saving_gib(config)) <= 0:
        return ""
    return (
        f"If no chat has more than {config.token_budget} tokens, `--max-tokens "
        f"{config.token_budget}` saves {gib:g} GiB on each GPU."
    )


def raise_limit_for_adapters(config: EngineConfig, refusal: ModelRefused) -> EngineConfig:
    """Return `config` with the next larger limit to try, after its load has lacked memory.

    Raises:
        ModelRefused: It has no adapters, its limit is their estimate, or the GPU lacks the memory.
    """
    limit = config.max_memory_gib or 0
    if not has_adapters(config) or (estimate := estimate_footprint_gib(config)) <= limit:
        raise refusal
    gib = min(estimate, math.ceil(10 * (limit + estimate / GROWTH_STEPS)) / 10)
    raised = replace(config, max_memory_gib=gib)
    needed = MemoryLimit(raised, resolve_device(config.device))
    if needed.read_available_bytes() < needed.n_bytes:
        raise ModelRefused(
            f"the GPU has too little free memory to raise the limit to {gib:g} GiB for the "
            f"adapters; free some and deploy again. Cause: {refusal.message}"
        )
    return raised


def require_weights_fit(config: EngineConfig) -> None:
    """Raise ModelRefused if even the weights exceed `config.max_memory_gib`."""
    needed = (estimate_weight_bytes(config) or 0) + count_overhead_bytes(config)
    if config.max_memory_gib and needed > config.max_memory_gib * GIB:
        raise make_limit_error(config, WEIGHTS)


def make_limit_error(config: EngineConfig, what: str) -> ModelRefused:
    """Return the error for a limit without room for `what`. It names only settings that help."""
    model = _Model.read(config)
    limit = config.max_memory_gib or 0
    estimate = model.estimate_gib(config)
    changes = [] if what == WEIGHTS else list(model.list_smaller_settings(config))
    n_ranks = 2 * config.tensor_parallel
    if model.is_llama_like and model.text.num_key_value_heads % n_ranks == 0:
        changes.append(("tensor_parallel", n_ranks))
    least = replace(config, prompt_cache_mib=config.prompt_cache_mib or 0)
    need = model.estimate_gib(least)
    remedies = []
    for key, value in changes:
        change: dict[str, Any] = {key: value}
        changed = replace(least, **change)
        if not any(find_conflicts(changed)) and (gib := model.estimate_gib(changed)) < need:
            remedies.append(f"{key}: {value} saves {need - gib:.1f} GiB")
    target = f" to {estimate:g}" if estimate > limit else ""
    others = f", or need less: {'; '.join(remedies)}" if remedies else ""
    return ModelRefused(
        f"a limit of {limit:g} GiB per GPU leaves model {config.model!r} no room for {what}. "
        f"Raise engine.max_memory_gib{target}{others}"
    )
