"""The step of `gpu-check` that tests the memory limit of a shared GPU, as the driver counts it."""

from __future__ import annotations

from dataclasses import replace

import torch

from cluster.config import EngineConfig
from cluster.engine.device.memory_limit import GIB
from cluster.engine.engine import Engine
from cluster.engine.startup.footprint import estimate_footprint_gib
from cluster.lab.bench import workloads
from cluster.types import Score

COLUMNS = (
    "model on a shared GPU",
    "limit in GiB",
    "GiB when ready",
    "after a full batch",
    "after sleep and wake",
    "after a model change",
    "within the limit",
)


def read_used_gib() -> float:
    """Return the memory that all processes use on the GPU."""
    free, total = torch.cuda.mem_get_info()
    return (total - free) / GIB


def check_limit(config: EngineConfig, others_gib: float) -> tuple[str, bool]:
    """Return the row's cells, and whether it passed. Other processes use `others_gib`."""
    limit = estimate_footprint_gib(config)
    config = replace(config, gpu_memory_utilization=None, max_memory_gib=limit)
    engine = Engine.load(config)
    length = min(engine.info.max_tokens, config.token_budget)
    batch = workloads.uniform(engine.info.vocab_size, config.token_budget // length, length, seed=0)
    used = [read_used_gib()]
    results = engine.score(batch)
    used.append(read_used_gib())
    engine.sleep()
    engine.wake()
    used.append(read_used_gib())
    del engine
    engine = Engine.load(config)
    results += engine.score(batch)
    own = [gib - others_gib for gib in (*used, read_used_gib())]
    passed = max(own) <= limit and all(isinstance(each, Score) for each in results)
    cells = [f"{limit:g}", *(f"{gib:.2f}" for gib in own), "yes" if passed else "NO"]
    return " | ".join(cells), passed
