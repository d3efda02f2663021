"""Rotary kernel self-check: each call in a trial batch must match Transformers' in float32."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from cluster.engine.batch.packing import pack
from cluster.engine.batch.padding import replace_forwards
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.rotary import Rotation, build_rotary_forwards
from cluster.engine.startup.self_checks.reduced_model import limit_layers
from cluster.engine.startup.self_checks.trials import (
    build_trial_chats,
    explain_error,
    measure_relative_error,
)

TOLERANCE = {torch.float32: 2.0**-14, torch.float16: 2.0**-10, torch.bfloat16: 2.0**-8}
"""By dtype, the largest relative error of a call's whole result, which is rounded once."""


def check_rotary_kernel(plain: PackedForward, max_tokens: int) -> str | None:
    """Return why the kernel must not apply the rotary embeddings of `plain`, or None."""
    model = plain.model
    errors: list[float] = []

    def compare(ours: Rotation, theirs: Rotation) -> Rotation:
        def run(*tensors: Tensor, **options: Any) -> Any:
            expected = _join(theirs(*(x.float() for x in tensors), **options))
            actual = ours(*tensors, **options)
            errors.append(measure_relative_error(_join(actual), expected))
            return actual

        return run

    batch = pack(build_trial_chats(model.module.config, max_tokens))
    try:
        forwards = build_rotary_forwards(model.module, compare)
        with limit_layers(model.module), replace_forwards(forwards):
            plain.compute_pooled(batch)
    except Exception as error:  # Another version of Transformers may have other interfaces.
        return explain_error(error)
    if not errors:
        return "this version of Transformers does not call it"
    if max(errors) > TOLERANCE[model.dtype]:
        return "its output differs from Transformers'"
    return None


def _join(rotated: Tensor | tuple[Tensor, ...]) -> Tensor:
    parts = rotated if isinstance(rotated, tuple) else (rotated,)
    return torch.cat([part.flatten() for part in parts])[None]
