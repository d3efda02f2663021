"""Facts about the benchmark machine: device, library versions, matmul speed and peak memory."""

from __future__ import annotations

import platform
import time
from collections.abc import Callable
from datetime import date
from pathlib import Path
from typing import Any

import torch
import transformers
from torch.nn.functional import linear

from cluster.cores import count_cores


def describe_machine(device: torch.device) -> dict[str, Any]:
    """Return the device, library versions and date, for a table's caption."""
    name = _cpu_name() if device.type == "cpu" else torch.cuda.get_device_name(device)
    return {
        "date": date.today().isoformat(),
        "device": name,
        "threads": torch.get_num_threads(),
        "torch": torch.__version__,
        "transformers": transformers.__version__,
    }


def matmul_peak(device: torch.device, dtype: torch.dtype, seconds: float = 1.0) -> float:
    """Run large matmuls in `dtype` for about `seconds` and return the best FLOP/s."""
    rows = 8192 if device.type == "cuda" else 1024
    width = 8192 if device.type == "cuda" else 1024
    a = torch.randn(rows, width, device=device).to(dtype)
    w = torch.randn(width, width, device=device).to(dtype)
    best = min(_time_once(lambda: linear(a, w), device) for _ in _repeat_for(seconds))
    return 2.0 * rows * width * width / best


def measure_gpu_s(run: Callable[[], object]) -> float:
    """Return the seconds that the GPU spends in the kernels and copies of `run`."""
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profiler:
        run()
        torch.cuda.synchronize()
    events: Any = profiler.events()
    on_gpu = (each for each in events if each.device_type == torch.profiler.DeviceType.CUDA)
    return float(sum(each.device_time_total for each in on_gpu)) / 1e6


def reset_peak_memory(device: torch.device) -> None:
    """Reset the peak memory counter: torch's on CUDA, or the Linux kernel's on a CPU."""
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
    elif Path("/proc/self/clear_refs").exists():
        Path("/proc/self/clear_refs").write_text("5")


def peak_memory(device: torch.device) -> float | None:
    """Return the peak memory in MiB since `reset_peak_memory`, or None if it is unknown.

    This is allocated device memory on CUDA, and the resident set size on a CPU.
    """
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device) / 2**20
    status = Path("/proc/self/status")
    if not status.exists():
        return None
    line = next(text for text in status.read_text().splitlines() if text.startswith("VmHWM"))
    return int(line.split()[1]) / 1024


def synchronize(device: torch.device) -> None:
    """Wait until the device has finished all queued work; a no-op on a CPU."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def _time_once(run: Callable[[], Any], device: torch.device) -> float:
    synchronize(device)
    started = time.perf_counter()
    run()
    synchronize(device)
    return time.perf_counter() - started


def _repeat_for(seconds: float) -> Any:
    """Yield iteration numbers for `seconds`, and for at least three iterations."""
    end = time.perf_counter() + seconds
    count = 0
    while count < 3 or time.perf_counter() < end:
        yield count
        count += 1


def _cpu_name() -> str:
    info = Path("/proc/cpuinfo")
    names = [x.split(":")[1].strip() for x in info.read_text().splitlines() if "model name" in x]
    return f"{names[0]}, {count_cores()} cores" if names else platform.processor()
