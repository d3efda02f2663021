"""CUDA graphs are used only if they match a plain forward pass bitwise. These are emulated."""

from dataclasses import replace
from itertools import count
from unittest.mock import patch

import numpy as np
import pytest
from support.recording import EmulatedRecorder
from support.scoring import change_plan, for_mixes, group, rewards, unrelated
from support.varlen import GPU_ROWS, engine_as_on_gpu

from cluster import Encoding, EngineConfig
from cluster.engine.batch.packing import pack
from cluster.engine.forward import graphs
from cluster.engine.startup import graph_setup
from cluster.engine.startup.activations import resolve_graph_rows
from cluster.engine.startup.record import Startup
from cluster.lab.bench.shapes import build_config

pytestmark = pytest.mark.usefixtures("tree_calls")


def capture(engine, *sizes):
    recorder = EmulatedRecorder()
    startup = Startup.of(engine.model, 2048)
    with (
        patch.object(graph_setup, "CudaRecorder", return_value=recorder),
        patch.object(graph_setup, "list_graph_sizes", return_value=sizes),
    ):
        setup = graph_setup.GraphSetup(())
        engine.forward = setup.enable(engine.forward, engine.prefix_cache.layout, startup)
    return recorder


@pytest.fixture
def load_tree(random_checkpoint):
    def load(numerics="invariant", **settings):
        engine = engine_as_on_gpu(random_checkpoint, numerics, "tree", **settings)
        change_plan(engine, row_sizes=GPU_ROWS)
        return engine

    return load


@pytest.mark.thorough
def test_graphs_match_a_plain_forward_pass_bitwise(load_tree):
    graphed = load_tree()
    plain = load_tree()
    recorder = capture(graphed, 256, 512, 768)

    @for_mixes(8)
    def check(mix):
        for _ in range(2):  # The second round hits the prefix cache.
            launched = recorder.launched
            assert rewards(graphed, mix) == rewards(plain, mix)
            assert recorder.launched == launched + 1

    check()
    assert graphed.prompt_stats == plain.prompt_stats


@pytest.mark.thorough
def test_a_batch_that_no_graph_holds_runs_as_a_plain_pass(load_tree, monkeypatch):
    monkeypatch.setattr(graphs, "MAX_TABLE_KEYS", 200)
    graphed = load_tree()
    plain = load_tree()
    recorder = capture(graphed, 256, 768)
    tiny_chats = [Encoding(np.full(2, i, np.int32)) for i in range(25)]
    for chats, launches in (
        (unrelated(768), 1),
        (unrelated(769), 0),
        (tiny_chats[:24], 1),  # They need the segments of the larger graph.
        (tiny_chats, 0),
        (tiny_chats[:1] * 257, 0),
        (group(10, prompt=150), 1),  # They share one table.
        (group(2, prompt=250), 0),
    ):
        recorder.launched = 0
        graphed.prefix_cache.clear()
        assert rewards(graphed, chats) == rewards(plain, chats)
        assert recorder.launched == launches


def test_no_graphs_are_captured_on_a_cpu(load):
    assert load(device="cpu", cuda_graph_rows=512).forward.graphs is None


def test_there_are_few_sizes_and_none_pads_by_more_than_a_quarter(load_tree):
    forward = load_tree().forward
    list_sizes = graph_setup.list_graph_sizes
    assert [list_sizes(forward, rows) for rows in (0, 255, 300)] == [(), (), (256,)]
    sizes = list_sizes(forward.vary(row_sizes=tuple(range(16, 16_385, 16))), 16_384)
    assert (len(sizes), sizes[0], sizes[-1]) == (21, 128, 16_384)
    assert max(np.divide(sizes[5:], sizes[4:-1])) == 1.25


@pytest.mark.parametrize(("shape", "rows"), [("llama3-8b", 1283), ("qwen3-0.6b", 2048)])
def test_a_smaller_model_gets_larger_graphs(shape, rows):
    config = EngineConfig()
    text = build_config(shape, None)
    assert resolve_graph_rows(config, text) == rows
    assert resolve_graph_rows(replace(config, token_budget=512), text) == 512
    assert resolve_graph_rows(replace(config, cuda_graph_rows=0), text) == 0


@pytest.mark.thorough
@pytest.mark.parametrize("numerics", ["invariant", "fast"])
@pytest.mark.parametrize("host", ["reads a value", "counts", "counts in the last rows"])
def test_a_model_that_cannot_be_captured_runs_without_graphs(load_tree, caplog, host, numerics):
    def scale_last_rows(_, __, out):
        out[:, -32:] *= next(runs)

    engine = load_tree(numerics)
    runs = count(1)
    hook, reason = {
        "reads a value": (lambda _, __, out: out * out.max().item(), "RuntimeError: operation not"),
        "counts": (lambda _, __, out: out * next(runs), "the graph for 256"),
        "counts in the last rows": (scale_last_rows, "the graph for 256"),
    }[host]
    engine.model.module.base_model.layers[1].mlp.register_forward_hook(hook)
    capture(engine, 256, 512)
    assert engine.forward.graphs is None
    assert caplog.text.count(f"without CUDA graphs: {reason}") == 1


def test_a_graph_that_does_not_write_the_cache_is_not_used(load_tree, monkeypatch):
    def blank_slots(self, batch, slots, original=graphs.GraphShape.list_inputs):
        return original(self, batch, slots._replace(write=slots.write[:0]))

    engine = load_tree()
    monkeypatch.setattr(graphs.GraphShape, "list_inputs", blank_slots)
    capture(engine, 256)
    assert engine.forward.graphs is None


def test_fast_graphs_multiply_the_shapes_of_the_plain_pass_that_checks_them(load_tree):
    """On a GPU, a matmul of a few pooled rows uses a different kernel than one of all rows."""
    engine = load_tree("fast", layers="auto")
    change_plan(engine, row_sizes=(), fused_kernels="torch")
    last = engine.forward.layers.list_matmuls()[-1]
    last.register_forward_hook(lambda _, __, out: out * (1 + len(out) / 100))
    capture(engine, 256)
    assert engine.forward.graphs.sizes == (256,)


def test_rewards_outlast_the_next_replay(load_tree):
    engine = load_tree()
    capture(engine, 256)
    first, second = (engine.forward.compute_rewards(pack([chat])) for chat in unrelated(20, 30))
    assert [*first.tolist(), *second.tolist()] == rewards(engine, unrelated(20, 30))
