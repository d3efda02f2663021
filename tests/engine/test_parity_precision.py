"""`verify` compares in true float32, whatever TF32's setting, with or without fla."""

import os
from functools import wraps
from importlib import import_module

import pytest
import torch
from support.architectures import DELTA_NET, save_random
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from cluster import EngineConfig, OfflineScorer, verify
from cluster.engine.kernels.recurrence import delta_rules
from cluster.engine.startup.self_checks.trials import disable_tf32

BACKENDS = torch.backends
SETTINGS = (BACKENDS.cuda.matmul, BACKENDS.cudnn.conv, BACKENDS.mkldnn.matmul, BACKENDS.mkldnn.conv)
OVERRIDE = "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE"
SHORT = {"device": "cpu", "dtype": "float32", "max_tokens": 64}


def read_precisions():
    return [setting.fp32_precision for setting in SETTINGS]


class MatmulPrecisions(TorchFunctionMode):
    """Collects the precisions under which linear layers run on a GPU, and in a child process."""

    def __init__(self):
        super().__init__()
        self.seen = set()

    def __torch_function__(self, func, types, args=(), kwargs=None):
        if func is functional.linear:
            self.seen.add((BACKENDS.cuda.matmul.fp32_precision, os.environ[OVERRIDE]))
        return func(*args, **(kwargs or {}))


@pytest.fixture
def tf32(monkeypatch):
    """Allow the reduced precisions of `set_float32_matmul_precision("medium")`."""
    monkeypatch.setenv(OVERRIDE, "1")
    matmuls = (BACKENDS.cuda.matmul, BACKENDS.mkldnn.matmul)
    before = [each.fp32_precision for each in matmuls]
    BACKENDS.cuda.matmul.fp32_precision = "tf32"
    BACKENDS.mkldnn.matmul.fp32_precision = "bf16"
    yield
    for each, precision in zip(matmuls, before, strict=True):
        each.fp32_precision = precision


@pytest.mark.thorough
def test_verify_turns_tf32_off_and_restores_it(random_checkpoint, tf32):
    before = read_precisions()
    with MatmulPrecisions() as precisions:
        report = verify(EngineConfig(model=str(random_checkpoint), numerics="reference", **SHORT))
    assert report.passed
    assert precisions.seen == {("ieee", "0")}
    assert read_precisions() == before
    assert os.environ[OVERRIDE] == "1"


def test_a_failed_verify_restores_tf32(random_checkpoint, tf32, monkeypatch):
    def fail(config):
        raise MemoryError

    monkeypatch.setattr(OfflineScorer, "load", fail)
    with pytest.raises(MemoryError):
        verify(EngineConfig(model=str(random_checkpoint), **SHORT))
    assert BACKENDS.cuda.matmul.fp32_precision == "tf32"
    assert os.environ[OVERRIDE] == "1"


def test_convolutions_and_cpu_matmuls_get_full_precision_too(tf32):
    before = read_precisions()
    with disable_tf32():
        assert set(read_precisions()) == {"ieee"}
    assert read_precisions() == before


@pytest.mark.slow
@pytest.mark.parametrize("numerics", ["invariant", "reference"])
@pytest.mark.parametrize("head", [None, "judge"])
def test_verify_keeps_fla_out_of_float32(tmp_path, monkeypatch, numerics, head):
    modeling = import_module("transformers.models.qwen3_5.modeling_qwen3_5")
    rule = delta_rules._get_torch_rule(modeling)
    model = str(save_random(tmp_path, "Qwen3_5TextConfig", DELTA_NET, is_judge=head == "judge"))
    config = EngineConfig(model=model, numerics=numerics, head=head, **SHORT)
    without_fla = verify(config)

    @wraps(rule)
    def round_like_fla(*inputs, **options):
        return rule(*(x.half().float() for x in inputs), **options)

    monkeypatch.setattr(modeling, delta_rules.TORCH_RULE, round_like_fla)
    monkeypatch.setattr(delta_rules, "is_fla_installed", lambda: True)
    with_fla = verify(config)

    assert with_fla.passed
    assert with_fla.rows == without_fla.rows
    assert getattr(modeling, delta_rules.TORCH_RULE) is round_like_fla
