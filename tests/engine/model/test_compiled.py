"""CUDA graphs and compiled layers are used only if they match the eager forward pass bitwise."""

from functools import partial
from itertools import count
from unittest.mock import Mock

import pytest
import torch
from support.recording import EmulatedRecorder
from support.scoring import for_mixes, group, load_engine, rewards, unrelated
from support.varlen import GPU_ROWS, engine_as_on_gpu
from torch._inductor import config

from cluster.engine import execution_plan, self_checks
from cluster.engine.packing import pack
from cluster.engine.self_checks import capture_graphs, list_graph_sizes

pytestmark = pytest.mark.usefixtures("varlen_calls")
GRAPHS_PER_FORWARD = 3
"""Two layers need one graph before, one between and one after their attention calls."""


@pytest.fixture
def recorder(monkeypatch):
    """Make engines capture their graphs with an emulated recorder instead of CUDA's."""
    recorder = EmulatedRecorder()

    def enable_cuda_graphs(model, max_rows, max_tokens):
        model.row_sizes = GPU_ROWS
        capture_graphs(model, list_graph_sizes(model, max_rows), max_tokens, recorder)

    monkeypatch.setattr(self_checks, "enable_cuda_graphs", enable_cuda_graphs)
    return recorder


@pytest.fixture(params=["invariant", "fast"])
def graphed(request, random_checkpoint, recorder):
    return engine_as_on_gpu(random_checkpoint, request.param, cuda_graph_rows=768)


@pytest.fixture
def plain(random_checkpoint, graphed):
    engine = engine_as_on_gpu(random_checkpoint, graphed.info.numerics)
    engine.model.row_sizes = graphed.model.row_sizes = GPU_ROWS
    return engine


@pytest.mark.thorough
@for_mixes(8)
def test_graphs_match_the_eager_forward_pass_bitwise(graphed, plain, mix):
    assert sorted(graphed.model.graphs) == [256, 512, 768]
    for _ in range(2):  # The second round hits the prefix cache.
        assert rewards(graphed, mix) == rewards(plain, mix)


@pytest.mark.thorough
def test_graphs_run_only_for_packed_inference_within_the_captured_sizes(graphed, recorder):
    assert [list_graph_sizes(graphed.model, rows) for rows in (255, 300)] == [(), (256,)]
    for n_tokens, launches in ((9, GRAPHS_PER_FORWARD), (768, GRAPHS_PER_FORWARD), (769, 0)):
        recorder.launched = 0
        graphed.prefix_cache.clear()
        rewards(graphed, unrelated(n_tokens))
        assert recorder.launched == launches
    graphed.model.requires_grad_()(pack(unrelated(256))).sum().backward()
    graphed.model.use_transformers_forward()
    assert recorder.launched == 0
    assert graphed.model.graphs == {}


def test_no_graphs_are_captured_on_a_cpu(load):
    assert load(device="cpu", cuda_graph_rows=512).model.graphs == {}


@pytest.mark.thorough
@pytest.mark.parametrize("host", ["reads a value", "counts"])
def test_a_model_that_cannot_be_captured_runs_without_graphs(random_checkpoint, caplog, host):
    model = engine_as_on_gpu(random_checkpoint, "invariant").model
    runs = count(1)
    hook, reason = {
        "reads a value": (lambda _, __, out: out * out.max().item(), "RuntimeError: operation not"),
        "counts": (lambda _, __, out: out * next(runs), "ModelRefused: the graph for 512"),
    }[host]
    model.module.base_model.layers[1].mlp.register_forward_hook(hook)
    capture_graphs(model, (256, 512), 2048, EmulatedRecorder())
    assert model.graphs == {}
    assert caplog.text.count(f"without CUDA graphs: {reason}") == 1


@pytest.mark.slow
def test_layers_compile_once_before_capture_and_give_the_same_rewards(random_checkpoint):
    """No row count equals a layer's width, or the compiler would assume that it always does."""
    calls = [
        group(n=1, prompt=700, response=20),
        group(n=2, prompt=50, response=90),
        group(n=5, prompt=20, response=60),
    ]
    seen = Mock()

    def compiler(graph, inputs):
        seen.compile()
        return graph.forward

    engine = engine_as_on_gpu(random_checkpoint, "invariant", prompt_cache_mib=0)
    expected = [rewards(engine, call) for call in calls]
    torch.compiler.reset()
    execution_plan.compile_layers(engine.model.module, compiler)
    capture_graphs(engine.model, (256,), 2048, recorder=seen)
    assert [rewards(engine, call) for call in calls] == expected
    last_events = [name for name, *_ in seen.method_calls[seen.compile.call_count - 1 :]]
    assert last_events == ["compile", *["begin", "end"] * GRAPHS_PER_FORWARD]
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


def test_fast_graphs_need_not_round_like_the_pruned_last_layer(random_checkpoint):
    """On a GPU, a matmul of a few pooled rows uses a different kernel than one of all rows."""
    model = load_engine(random_checkpoint, numerics="fast").model
    model.row_sizes = ()
    last = model.fused_layers.list_matmuls()[-1]
    last.register_forward_hook(lambda _, __, out: out * 1.01 if len(out) < 64 else out)
    capture_graphs(model, (256,), 512, EmulatedRecorder())
    assert list(model.graphs) == [256]
