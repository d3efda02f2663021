"""Compiled layers are used only if they match the uncompiled ones."""

from functools import partial
from unittest.mock import Mock, patch

import pytest
import torch
from support.scoring import group, load_engine, rewards
from support.varlen import engine_as_on_gpu
from torch._inductor import config

from cluster.engine.startup import execution_plan, self_checks
from cluster.engine.startup.self_checks import capture_graphs


@pytest.mark.slow
def test_layers_compile_once_before_capture_and_give_the_same_rewards(
    random_checkpoint, tree_calls
):
    """No row count equals a layer's width, or the compiler would assume that it always does."""
    calls = [
        group(n=1, prompt=700, response=20),
        group(n=2, prompt=50, response=90),
        group(n=5, prompt=20, response=60),
    ]
    seen = Mock()

    def record(run):
        with patch("cluster.engine.kernels.gpu.launch"):  # A capture runs no kernel.
            return None, run()

    def compiler(graph, inputs):
        seen.compile()
        return graph.forward

    engine = engine_as_on_gpu(random_checkpoint, "invariant", "tree", prompt_cache_mib=0)
    expected = [rewards(engine, call) for call in calls]
    torch.compiler.reset()
    execution_plan.compile_layers(engine.model.module, compiler)
    seen.record.side_effect = record
    capture_graphs(engine.model, (256,), seen, {}, 2048)  # Its graph cannot be replayed.
    assert [rewards(engine, call) for call in calls] == expected
    assert [name for name, *_ in seen.method_calls[seen.compile.call_count - 1 :]] == [
        "compile",
        "record",
    ]
    execution_plan.uncompile_layers(engine.model.module)
    assert [rewards(engine, call) for call in calls] == expected
    torch.compiler.reset()


@pytest.mark.slow
def test_the_real_compiler_gives_the_rewards_of_plain_transformers(smallest_checkpoint):
    settings = {"dtype": "float32", "numerics": "fast"}
    call = group(n=2, prompt=50, response=90)
    compiled = load_engine(smallest_checkpoint, layers="compiled", **settings)
    reference = load_engine(smallest_checkpoint, **settings | {"numerics": "reference"})
    assert "compiled" in compiled.info.execution_plan
    assert rewards(compiled, call) == pytest.approx(rewards(reference, call), abs=1e-4)
    torch.compiler.reset()


@pytest.mark.thorough
@pytest.mark.parametrize("obstacle", [None, "not be batch-invariant", "no C++ compiler"])
def test_layers_are_compiled_or_the_reason_is_logged(
    random_checkpoint, monkeypatch, caplog, request, obstacle
):
    fused = []
    monkeypatch.setattr(execution_plan, "compile_layers", fused.append)
    monkeypatch.setattr(execution_plan, "uncompile_layers", fused.remove)
    if obstacle == "no C++ compiler":
        request.addfinalizer(partial(setattr, config.cpp, "cxx", config.cpp.cxx))
        config.cpp.cxx = ("no-such-compiler",)  # monkeypatch would delete the setting afterwards.
    elif obstacle:
        monkeypatch.setattr(self_checks, "is_batch_invariant", lambda *_: not fused)
    module = load_engine(random_checkpoint, layers="compiled").model.module
    assert fused == ([] if obstacle else [module])
    assert not obstacle or caplog.text.count(obstacle) == 1
