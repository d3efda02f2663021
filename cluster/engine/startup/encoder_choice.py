"""The choice of an encoder's forward pass: packed if that passes its self-check, or else padded."""

from __future__ import annotations

import math
import time

from cluster.config import EngineConfig
from cluster.encoding.encoder import PairEncoder
from cluster.engine.forward.classifier import EncoderForward
from cluster.engine.forward.packed_encoder import PackedEncoder, can_pack
from cluster.engine.invariance import transpose_weights
from cluster.engine.kernels.gpu import find_missing_requirement
from cluster.engine.startup import self_checks
from cluster.engine.startup.record import Startup
from cluster.engine.weights.loaded_model import LoadedModel


def select_encoder_forward(
    model: LoadedModel, config: EngineConfig, encoder: PairEncoder, startup: Startup
) -> EncoderForward:
    """Return the fastest pass of `model`. This changes the model, which so has only one pass."""
    forward = EncoderForward(model, config, encoder)
    if forward.path == "own":
        return forward
    if model.device.type == "cpu":
        transpose_weights(model.module)
    if can_pack(model.module.config, has_kernel=model.device.type == "cuda"):
        packed = _pack(forward, config, encoder, startup)
        if not isinstance(packed, str):
            forward.packed = packed
            return forward
        startup.record_fallback(f"The encoder runs in padded batches, which are slower: {packed}")
    forward.adapt_model_to_padding()
    return forward


def _pack(
    padded: EncoderForward, config: EngineConfig, encoder: PairEncoder, startup: Startup
) -> PackedEncoder | str:
    """Return a pass without padding that has passed its self-check, or why there is none."""
    model = padded.model
    has_kernel = model.device.type == "cuda"
    if has_kernel and (missing := find_missing_requirement()):
        return missing
    is_invariant = config.numerics == "invariant"
    budget = config.token_budget if has_kernel else math.inf  # A CPU's passes are always small.
    try:
        started = time.monotonic()
        packed = PackedEncoder(
            model.module, is_invariant, has_kernel, encoder.separator_id, encoder.max_tokens, budget
        )
        startup.add_seconds("matmul sizes", started)
        if has_kernel and not packed.max_rows:
            return "no matmul size is batch-invariant on this device"
        check = self_checks.check_packed_encoder
        return startup.check(check, packed, padded, encoder, is_invariant) or packed
    except Exception as error:  # Compilers and drivers raise many types.
        return self_checks.explain_error(error)
