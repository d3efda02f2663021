"""With the attention kernel, in Triton's interpreter, a packed encoder matches Transformers."""

from unittest.mock import patch

import numpy as np
import pytest
import torch
from support.encoders import save_encoder
from support.interpreter import compile_kernels, interpret_kernels
from transformers import AutoModelForSequenceClassification

from cluster import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.forward.classifier import EncoderForward
from cluster.engine.forward.encoder_layers import BertLayers
from cluster.engine.forward.packed_encoder import PackedEncoder
from cluster.engine.kernels.bidirectional import RelativeScores, Sequences
from cluster.engine.startup.self_checks import check_packed_encoder
from cluster.engine.weights.loaded_model import LoadedModel

CPU = torch.device("cpu")
SEPARATOR = 3


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("family", "fields"),
    [
        ("Bert", {}),
        ("Roberta", {}),
        ("Electra", {}),
        ("DebertaV2", {"norm_rel_ebd": "layer_norm", "max_relative_positions": 48}),
        (
            "DebertaV2",
            {"share_att_key": False, "position_buckets": -1, "max_relative_positions": 9},
        ),
        ("ModernBert", {}),
        ("ModernBert", {"classifier_pooling": "mean"}),
    ],
    ids=str,
)
@torch.inference_mode()
def test_logits_match_transformers(tmp_path, monkeypatch, family, fields):
    interpret_kernels(monkeypatch)
    folder = save_encoder(tmp_path, family, num_attention_heads=2, **fields)
    module = AutoModelForSequenceClassification.from_pretrained(folder)
    rng = np.random.default_rng(0)
    sequences = [rng.integers(0, 20, n, np.int32) for n in (1, 70, 9)]
    has_types = family in ("Bert", "Electra")

    packed = PackedEncoder(module, False, True, SEPARATOR if has_types else None, max_tokens=100)
    actual = packed.compute_logits(sequences)

    for ids, logits in zip(sequences, actual, strict=True):
        inputs = {"input_ids": torch.tensor(ids)[None].long()}
        if has_types:
            first = [*ids.tolist(), SEPARATOR].index(SEPARATOR)
            inputs["token_type_ids"] = (torch.arange(len(ids)) > first).long()[None]
        torch.testing.assert_close(logits, module(**inputs).logits[0], atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("window", [None, 5])
def test_a_sequence_keeps_its_bits_beside_others_even_with_nan(monkeypatch, window):
    interpret_kernels(monkeypatch)
    states = torch.randn(3, 80, 1, 8, generator=torch.Generator().manual_seed(0))
    states[:, :7] = torch.nan
    states[:, 77:] = torch.nan
    together = Sequences.of([0, 7, 77, 80], CPU, True).attend(*states, 0.3, window)
    alone = Sequences.of([0, 70], CPU, True).attend(*states[:, 7:77], 0.3, window)
    assert torch.equal(together[7:77], alone)


@torch.inference_mode()
def test_a_pass_stays_within_the_token_budget(tmp_path):
    module = AutoModelForSequenceClassification.from_pretrained(save_encoder(tmp_path))
    packed = PackedEncoder(module, False, False, None, max_tokens=100, token_budget=64)
    pass_rows = []
    module.bert.embeddings.register_forward_hook(lambda *call: pass_rows.append(call[2].shape[1]))

    packed.compute_logits([np.ones(n, np.int32) for n in (30, 30, 30, 100)])

    assert pass_rows == [60, 30, 100]


def check_in_float16(folder, is_invariant=False):
    """Return the self-check's verdict on the encoder in `folder`, with the attention kernel."""
    config = EngineConfig(model=folder, device="cpu", max_tokens=40)
    encoder = ChatEncoder.load(config)
    module = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float16)
    packed = PackedEncoder(module, False, True, encoder.separator_id, encoder.max_tokens)
    padded = EncoderForward(LoadedModel.of(module), config, encoder)
    return check_packed_encoder(packed, padded, encoder, is_invariant)


@pytest.mark.thorough
@pytest.mark.parametrize("family", ["Bert", "DebertaV2", "ModernBert"])
def test_the_self_check_finds_an_error_of_one_percent_in_16_bits(tmp_path, monkeypatch, family):
    interpret_kernels(monkeypatch)
    folder = save_encoder(tmp_path, family, num_attention_heads=2, initializer_range=0.1)
    assert check_in_float16(folder) is None

    attend = Sequences.attend
    monkeypatch.setattr(Sequences, "attend", lambda *arguments: 1.01 * attend(*arguments))
    assert check_in_float16(folder) == "its attention kernel differs from float32 attention"


@pytest.mark.thorough
def test_the_self_check_tries_every_row_of_the_head(tmp_path, monkeypatch):
    interpret_kernels(monkeypatch)
    monkeypatch.setattr("cluster.engine.forward.packed_encoder.CPU_HEAD_ROWS", 64)
    folder = save_encoder(tmp_path, num_attention_heads=1, num_hidden_layers=1)
    assert check_in_float16(folder, is_invariant=True) is None

    def apply_head(layers, pooled_ND, original=BertLayers.apply_head):
        logits_NK = original(layers, pooled_ND)
        logits_NK[-1] *= 1.01
        return logits_NK

    with patch.object(BertLayers, "apply_head", apply_head):
        reason = check_in_float16(folder, is_invariant=True)
    assert reason == "its packed logits depend on the batch"


@pytest.mark.slow
@pytest.mark.parametrize("capability", [80, 89, 90, 100])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("variant", ["plain", "relative", "window"])
def test_triton_compiles_the_kernel_once_for_all_lengths(
    monkeypatch, tmp_path, capability, dtype, variant
):
    compiled = compile_kernels(monkeypatch, capability, tmp_path)
    for n_rows in (1, 16, 37):
        x = torch.empty(n_rows, 16, 64, dtype=dtype)
        scores = torch.empty(16, n_rows, 512, dtype=dtype)
        relative = RelativeScores(scores, scores, torch.empty(1023, dtype=torch.int32))
        options = {"plain": {}, "relative": {"relative": relative}, "window": {"window": 64}}
        Sequences.of([0, n_rows], CPU, True).attend(x, x, x, 0.1, **options[variant])
    [kernel] = compiled.values()
    assert "mma" in kernel.asm["ptx"]
    assert kernel.metadata.shared <= 99 * 1024  # An L4 has the least.
