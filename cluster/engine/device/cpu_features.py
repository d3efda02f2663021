"""The instruction sets of this CPU."""

from __future__ import annotations

import os
import platform

import torch

from cluster.engine.device.torch_private import onednn_supports


def has_features(features: tuple[str, ...]) -> bool:
    """Return whether this CPU has all `features`, which are named as in `-m` flags.

    Every choice of an x86 instruction set in the engine uses this function. If
    `ATEN_CPU_CAPABILITY` keeps torch from using AVX-512, then AVX-512 and AMX count as missing.
    """
    capabilities = torch.cpu.get_capabilities()
    present = {name.replace("_", "") for name, value in capabilities.items() if value is True}
    if "fma3" in present:
        present.add("fma")
    if os.environ.get("ATEN_CPU_CAPABILITY") in ("avx2", "default"):
        present = {name for name in present if not name.startswith(("avx512", "amx"))}
    return all(feature.replace("-", "") in present for feature in features)


def has_bfloat16_instructions() -> bool:
    """Return whether this CPU has bfloat16 multiplication instructions.

    oneDNN accepts bfloat16 on any x86 CPU with AVX-512, but emulates it without those instructions.
    """
    if platform.machine() in ("x86_64", "AMD64"):
        return has_features(("avx512bf16",)) or has_features(("amx-tile",))
    return onednn_supports("bf16")
