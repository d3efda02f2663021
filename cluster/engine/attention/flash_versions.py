"""Selection of FlashAttention 3 or 4 through torch's registry, which is global to the process."""

from __future__ import annotations

import logging
from functools import cache

import torch
from torch.nn import attention

log = logging.getLogger(__name__)

PREFERRED = {9: ("FA3", "FA4"), 10: ("FA4",)}
"""The implementations that run on each major compute capability, fastest first."""


@cache
def activate_newest(device: torch.device) -> None:
    """Activate the fastest installed FlashAttention version, unless the user has chosen one.

    This runs once per process, so a version that was turned off for failing a check at model load
    stays off.
    """
    if device.type != "cuda" or torch.version.hip or get_active_version():
        return
    for name in PREFERRED.get(torch.cuda.get_device_capability(device)[0], ()):
        try:
            attention.activate_flash_attention_impl(name)
        except Exception as error:  # An optional package can fail to import in many ways.
            log.debug("%s is not available: %s", name, error)
        else:
            return


def get_active_version() -> str | None:
    """Return the active version, "FA3" or "FA4", or None for torch's built-in FlashAttention 2."""
    return attention.current_flash_attention_impl()


def restore_default() -> None:
    attention.restore_flash_attention_impl()
