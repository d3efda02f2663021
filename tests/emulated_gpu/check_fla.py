"""fla is selected, and compiles for the engine's calls without tuning. Its kernels do not run.

`bash ops/emulated-gpu --fla` installs it and runs this file.
"""

from dataclasses import replace

import pytest
from support.emulated_gpu.full_size import (
    QWEN35_9B,
    count_per_layer,
    read_counter,
    save_sparse_checkpoint,
)
from support.scoring import group, rewards, unrelated

from cluster import EngineConfig
from cluster.engine.engine import Engine
from cluster.engine.startup.footprint import estimate_footprint_gib


@pytest.mark.cards("H100")
@pytest.mark.usefixtures("_unlimited")
def test_the_extra_makes_the_engine_select_fla(tmp_path, monkeypatch):
    from triton.runtime import Autotuner

    monkeypatch.setattr(Autotuner, "_bench", lambda *_, **__: pytest.fail("a kernel was tuned"))
    folder = save_sparse_checkpoint(tmp_path, **QWEN35_9B, num_hidden_layers=4)
    config = EngineConfig(model=folder, device="cuda")
    engine = Engine.load(replace(config, max_memory_gib=estimate_footprint_gib(config)))
    assert "fla scan, prefix sharing" in engine.info.execution_plan, engine.info.fallbacks
    rewards(engine, unrelated(engine.info.max_tokens))
    before = read_counter("launches")
    rewards(engine, [*group(8, 500, 500, seed=1), *group(8, 500, 500, seed=2)])
    print(f"\nlaunches for two groups: {read_counter('launches') - before}")

    waits = read_counter("waits")
    rewards(engine, group(8, 500, 500, seed=3))
    assert read_counter("waits") - waits == 1


@pytest.mark.cards("H100")
def test_a_full_batch_launches_few_kernels_for_any_number_of_chats(tmp_path):
    folder = save_sparse_checkpoint(tmp_path, **QWEN35_9B, num_hidden_layers=4)
    engine = Engine.load(EngineConfig(model=folder, device="cuda", max_tokens=2048))
    per_layer, waits = count_per_layer(engine, unrelated(*[512] * 32))
    print(f"\n{per_layer:.0f} launches in a layer, and {waits} waits")
    assert per_layer <= 60
    assert waits == 1
    assert count_per_layer(engine, unrelated(*[64] * 256)) == (per_layer, waits)
