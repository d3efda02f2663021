"""FlashAttention 4 is selected, and compiles for the engine's calls. Its kernels do not run.

`bash ops/emulated-gpu --flash` installs it and runs this file.
"""

import pytest
from support.emulated_gpu.full_size import save_sparse_checkpoint
from support.scoring import group, load_engine, rewards, unrelated


@pytest.mark.cards("H100", "B200")
def test_the_extra_makes_the_engine_select_version_4(tmp_path, monkeypatch):
    from flash_attn.cute import interface

    monkeypatch.setattr(interface, "is_fake_mode", lambda: True)
    engine = load_engine(save_sparse_checkpoint(tmp_path, num_hidden_layers=2), device="cuda")
    assert engine.info.fallbacks == ()
    assert "varlen (FA4)" in engine.info.execution_plan
    rewards(engine, [*group(n=4, prompt=9000, response=500), *unrelated(1, 700)])
