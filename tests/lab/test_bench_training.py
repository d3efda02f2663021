"""A sharded training step as it is counted, and the loss curve beside TRL's."""

import pytest

from cluster.cli.bench import VIEWS
from cluster.lab.bench import models
from cluster.lab.bench.training import count_training, loss_curves
from cluster.rlhf.config import LoraSettings, TrainConfig

pytestmark = pytest.mark.slow
LAYER = 218_103_808
"""Weights in the matrices of a layer of Llama 3 8B."""


def test_each_gpu_holds_its_share_and_computes_a_prompt_once(monkeypatch):
    monkeypatch.setitem(models._SHAPES["8b"], "num_hidden_layers", 1)
    monkeypatch.setattr(  # whole gradients would stay on each GPU
        "torch.distributed.fsdp.FSDPModule.set_requires_gradient_sync",
        lambda *_: pytest.fail("gradients are not sharded after each forward"),
    )
    step = {"pairs_per_step": 16, "forward_tokens": 1000}
    cases = [
        ("all", TrainConfig(**step, gradient_checkpointing=False), 2),
        ("LoRA", TrainConfig(**step, lora=LoraSettings(base_dtype="bfloat16")), 2),
    ]
    result = count_training(cases=cases)
    full, lora = result["rows"]
    assert (full["forwards"], full["tokens"], full["unique_tokens"]) == (2, 2800, 2000)
    assert full["matmul_flops"] == pytest.approx(6 * LAYER * 2000, rel=1e-3)
    share = full["parameters"] / 8
    assert full["held_bytes"] == pytest.approx(12 * share, rel=1e-3)
    assert lora["held_bytes"] == pytest.approx(2 * share + 12 * lora["parameters"] / 8, rel=1e-3)
    assert full["peak_bytes"] > 16 * share + 2 * full["parameters"]
    assert lora["peak_bytes"] < full["peak_bytes"]
    head, table = VIEWS[result["bench"]](result)
    assert ("not a measurement" in head, table.row_count) == (True, 2)


def test_the_card_s_recipe_has_the_losses_of_trl(tmp_path):
    result = loss_curves(tmp_path / "loss.png", n_steps=3)
    assert len(set(result["losses"]["here"])) == 3
    assert result["largest_difference"] < 1e-4
    assert (tmp_path / "loss.png").read_bytes().startswith(b"\x89PNG")
    assert "largest difference" in list(VIEWS[result["bench"]](result))[-1]
