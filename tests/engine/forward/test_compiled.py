"""Compiled layers are used only if they match the uncompiled ones."""

from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock, patch

import pytest
import torch
from support.scoring import change_plan, group, load_engine, rewards
from support.varlen import engine_as_on_gpu
from torch._inductor import config

from cluster.engine.forward import compiled
from cluster.engine.startup.graph_setup import GraphSetup
from cluster.engine.startup.record import Startup
from cluster.engine.startup.self_checks import compiled_layers


@pytest.mark.slow
def test_layers_compile_once_before_capture_and_give_the_same_rewards(
    random_checkpoint, tree_calls, monkeypatch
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
    monkeypatch.setattr(compiled, "BACKEND", compiler)
    monkeypatch.setattr("cluster.engine.startup.graph_setup.CudaRecorder", lambda _: seen)
    change_plan(engine, is_compiled=True)
    seen.record.side_effect = record
    startup = Startup.of(engine.model, 2048)
    GraphSetup((), 256).enable(engine.forward, {}, startup)  # Its graph cannot be replayed.
    assert [rewards(engine, call) for call in calls] == expected
    assert [name for name, *_ in seen.method_calls[seen.compile.call_count - 1 :]] == [
        "compile",
        "record",
    ]
    change_plan(engine, is_compiled=False)
    assert [rewards(engine, call) for call in calls] == expected
    torch.compiler.reset()


@pytest.mark.slow
def test_the_real_compiler_gives_the_rewards_of_plain_transformers(smallest_checkpoint):
    settings = {"dtype": "float32", "numerics": "fast"}
    call = group(n=2, prompt=50, response=90)
    engine = load_engine(smallest_checkpoint, layers="compiled", **settings)
    reference = load_engine(smallest_checkpoint, **settings | {"numerics": "reference"})
    assert "compiled" in engine.info.execution_plan
    assert rewards(engine, call) == pytest.approx(rewards(reference, call), abs=1e-4)
    torch.compiler.reset()


@pytest.mark.thorough
@pytest.mark.parametrize("obstacle", [None, "not be batch-invariant", "no C++ compiler"])
def test_layers_are_compiled_or_the_reason_is_logged(
    random_checkpoint, monkeypatch, caplog, request, obstacle
):
    monkeypatch.setattr(compiled.CompiledLayers, "activate", nullcontext)
    if obstacle == "no C++ compiler":
        request.addfinalizer(partial(setattr, config.cpp, "cxx", config.cpp.cxx))
        config.cpp.cxx = ("no-such-compiler",)  # monkeypatch would delete the setting afterwards.
    elif obstacle:
        monkeypatch.setattr(compiled_layers, "check_batch_invariance", lambda *_: "it is not")
    plan = load_engine(random_checkpoint, layers="compiled").forward.plan
    assert plan.is_compiled == (not obstacle)
    assert not obstacle or caplog.text.count(obstacle) == 1
