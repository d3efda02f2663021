"""The Triton kernels around fla's scan agree with plain torch, and a level is one call."""

import pytest
import torch
from support.interpreter import compile_kernels, interpret_kernels
from support.scans import branching_chats, compare_with_torch_scan, run_scan
from support.scoring import group, unrelated

from cluster.engine.batch.packing import pack
from cluster.engine.kernels.attention import Recurrence
from cluster.engine.kernels.recurrence import chunked
from cluster.engine.kernels.recurrence.delta_rules import run_torch_rule
from cluster.engine.kernels.recurrence.layers import prepare_scan


@pytest.fixture
def fla_calls(monkeypatch):
    """Replace fla by Transformers' rule, and return a list of each call's number of pieces."""
    calls = []

    def run_rule(*arguments):
        *inputs, initial, bounds = arguments
        calls.append(len(initial))
        pieces = zip(*(x.tensor_split(bounds[1:-1].tolist()) for x in inputs), strict=True)
        results = [
            run_torch_rule(*piece, state[None], bounds[:2])
            for piece, state in zip(pieces, initial, strict=True)
        ]
        outputs, finals = map(torch.cat, zip(*results, strict=True))
        return outputs.to(inputs[0].dtype), finals

    monkeypatch.setattr(chunked, "require_recent_fla", lambda: None)
    monkeypatch.setattr(chunked, "run_fla_rule", run_rule)
    return calls


def scan_zeros(chats, layer, dtype=torch.float32):
    batch = pack(chats)
    widths = (len(layer.conv_weight_CW),), (2 * layer.n_value_heads,)
    shapes = *widths, (layer.n_value_heads, layer.value_size)
    inputs = (torch.zeros(batch.n_unique_tokens, *shape, dtype=dtype) for shape in shapes)
    prepare_scan("fla", batch, torch.device("cpu"))(*inputs, layer)


def build_layer(n_heads, size, dtype=torch.float32):
    shapes = (3 * n_heads * size, 4), (n_heads,), (n_heads,), (size,)
    return Recurrence(n_heads, size, *(torch.zeros(shape, dtype=dtype) for shape in shapes), 1e-6)


@pytest.mark.thorough
def test_the_kernels_in_the_interpreter_match_torch_and_keep_a_branchs_bits(fla_calls, monkeypatch):
    interpret_kernels(monkeypatch)
    chats = branching_chats((70,))[::2]
    assert compare_with_torch_scan("fla", torch.float32, chats) < 1e-5
    together = run_scan("fla", torch.float32, chats)
    assert torch.equal(run_scan("fla", torch.float32, chats[1:])[0], together[1])


@pytest.mark.parametrize(
    ("chats", "expected"),
    [
        (unrelated(*[100] * 40), [40]),
        ([*group(8, 200, 90), *group(8, 200, 90, seed=1)], [2, 16]),
        (unrelated(*[6] * 300), [256, 44]),
    ],
    ids=["unrelated", "groups", "more than fla's limit"],
)
def test_each_level_of_the_tree_is_one_call(fla_calls, monkeypatch, chats, expected):
    monkeypatch.setattr("cluster.engine.kernels.gpu.launch", lambda *_: None)
    scan_zeros(chats, build_layer(1, 8))
    assert fla_calls == expected


@pytest.mark.slow
@pytest.mark.parametrize("capability", [80, 90, 100])
def test_triton_compiles_each_step_once(fla_calls, monkeypatch, tmp_path, capability):
    compiled = compile_kernels(monkeypatch, capability, tmp_path)
    for lengths in ((5,), (70, 3)):
        scan_zeros(unrelated(*lengths), build_layer(16, 128, torch.bfloat16), torch.bfloat16)
    assert len(compiled) == 2
    for kernel in compiled.values():
        assert "ld.global.v4" in kernel.asm["ptx"]
        assert "st.global.v4" in kernel.asm["ptx"]
