"""Selection of FlashAttention 3 or 4 through torch's registry, which is global to the process."""

from __future__ import annotations

import logging
from functools import cache

import torch
from torch.nn import attention

from cluster.errors import install_hint
from cluster.installation import find_version

log = logging.getLogger(__name__)

PREFERRED = {9: ("FA3", "FA4"), 10: ("FA4",)}
"""The implementations that run on each major compute capability, fastest first."""
_import_errors: dict[str, str] = {}


@cache
def activate_newest(device: torch.device) -> None:
    """Activate the fastest installed FlashAttention version, unless the user has chosen one.

    This runs once per process, so a version that was turned off for failing a check at model load
    stays off.
    """
    if get_active_version():
        return
    for name in _list_supported(device):
        try:
            attention.activate_flash_attention_impl(name)
        except Exception as error:  # An optional package can fail to import in many ways.
            log.debug("%s is not available: %s", name, error)
            _import_errors[name] = str(error).partition("\n")[0]
        else:
            return


def advise_newer(device: torch.device) -> str | None:
    """Return a line of advice if version 2 is active on a GPU that can run a faster one."""
    if get_active_version() or not _list_supported(device):
        return None
    if find_version("flash-attn-4"):
        cause = _import_errors.get("FA4", "it failed a self-check")
        remedy = f"version 4 is installed, but is not used: {cause}"
    elif str(torch.version.cuda).startswith("12."):
        remedy = "for version 4 with CUDA 12, run `pip install flash-attn-4==4.0.0b43`"
    else:
        remedy = f"for version 4, run {install_hint('flash')}"
    return f"FlashAttention 2 is slow for long chats on this GPU; {remedy}"


def _list_supported(device: torch.device) -> tuple[str, ...]:
    if device.type != "cuda" or torch.version.hip:
        return ()
    return PREFERRED.get(torch.cuda.get_device_capability(device)[0], ())


def get_active_version() -> str | None:
    """Return the active version, "FA3" or "FA4", or None for torch's built-in FlashAttention 2."""
    return attention.current_flash_attention_impl()


def restore_default() -> None:
    attention.restore_flash_attention_impl()
