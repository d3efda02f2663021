"""A model is packed only if it passes the self-check, and the docs match the results."""

import runpy
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from support.architectures import chats, plain_rewards, save_random
from support.blas import skip_if_blas_rounds_by_row_position
from support.scoring import load_engine, rewards
from transformers import LlamaForSequenceClassification

from cluster.engine.startup.self_checks import packing, reduced_model, trials
from cluster.errors import ModelRefused

SCRIPT = runpy.run_path(Path(__file__).parents[2] / "ops" / "pages" / "architectures.py")
RESULTS = SCRIPT["read_results"]()
QUICK_VARIANTS = ["llama", "qwen2", "mistral_window", "gemma2", "gpt_oss", "qwen3_next", "t5"]
SLOW_VARIANTS = [
    "llama_rope_dynamic",
    "phi3_longrope",
    "gemma3_with_vision",
    "deepseek_v3",
    "jetmoe",
]
SLOW_VARIANTS += ["gemma4_experts", "gemma4_with_towers", "qwen3_5_with_vision", "qwen3_5_moe_text"]
SLOW_VARIANTS += ["phimoe", "granite", "falcon", "gpt_neo_local", "gptj", "nemotron"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "name", QUICK_VARIANTS + [pytest.param(name, marks=pytest.mark.slow) for name in SLOW_VARIANTS]
)
def test_an_architecture_matches_transformers_and_its_row_in_the_docs(name):
    """The page's script also checks the accuracy and the batch invariance of the rewards."""
    torch.set_num_threads(SCRIPT["THREADS"])
    result = SCRIPT["measure"](name)
    if any("alone in `invariant`" in cell for cell in result) and result != RESULTS[name]:
        skip_if_blas_rounds_by_row_position()
    assert result == RESULTS[name]


def test_the_page_has_every_variant():
    assert RESULTS.keys() == SCRIPT["VARIANTS"].keys()
    assert SCRIPT["table"](RESULTS) in SCRIPT["PAGE"].read_text()


def test_a_config_without_a_maximum_length_requires_max_tokens(tmp_path):
    save_random(tmp_path, "BloomConfig", {"max_position_embeddings": None})
    with pytest.raises(ModelRefused, match="set max_tokens"):
        load_engine(tmp_path)
    actual = rewards(load_engine(tmp_path, dtype="float32", max_tokens=256), chats(120))
    assert actual == pytest.approx(plain_rewards(tmp_path, chats(120)), abs=1e-5)


@pytest.mark.parametrize("max_tokens", [20, 256])
def test_a_large_model_is_self_checked_on_its_first_layers(tmp_path, monkeypatch, max_tokens):
    monkeypatch.setattr(reduced_model, "MAX_UNREDUCED_PARAMETERS", 0)
    save_random(tmp_path, "LlamaConfig", {"num_hidden_layers": 4})
    engine = load_engine(tmp_path, numerics="fast", max_tokens=max_tokens)
    assert engine.info.forward == "packed"
    for module, n in (
        (reduced_model.copy_to_float32(engine.model.module), 2),
        (engine.model.module, 4),
    ):
        assert len(module.model.layers) == module.config.num_hidden_layers == n


def shift_a_position(batch):
    batch.position_ids_T[trials.PROMPT_TOKENS + 1] += 1
    return batch


def hide_the_last_token_of_the_prompt(batch):
    prompt, *others = batch.segments
    return replace(batch, segments=(replace(prompt, end=prompt.end - 1), *others))


@pytest.mark.parametrize("numerics", ["invariant", "fast"])
@pytest.mark.parametrize("fault", [shift_a_position, hide_the_last_token_of_the_prompt])
def test_a_packing_fault_falls_back_to_transformers_with_one_warning(
    random_checkpoint, monkeypatch, caplog, numerics, fault
):
    pack = packing.pack
    monkeypatch.setattr(packing, "pack", lambda *args, **options: fault(pack(*args, **options)))
    info = load_engine(random_checkpoint, numerics=numerics).info
    assert info.forward == "own"
    assert info.numerics == numerics
    assert fault is not shift_a_position or "hidden states differ" in info.not_packed
    [warning] = [message for message in caplog.messages if "Transformers forward" in message]
    assert info.architecture in warning
    assert info.not_packed in warning


@pytest.mark.parametrize("numerics", ["reference", "invariant"])
@pytest.mark.parametrize(
    ("added", "message"),
    [
        (1, "is not supported: .* does not return the output of its head"),
        (None, "fails: TypeError"),
    ],
)
def test_a_forward_pass_that_fails_or_alters_the_logit_is_rejected(
    smallest_checkpoint, monkeypatch, numerics, added, message
):
    def altered(*args, original=LlamaForSequenceClassification.forward, **kwargs):
        output = original(*args, **kwargs)
        return replace(output, logits=output.logits + added)

    monkeypatch.setattr(LlamaForSequenceClassification, "forward", altered)
    with pytest.raises(ModelRefused, match=f"LlamaForSequenceClassification {message}"):
        load_engine(smallest_checkpoint, numerics=numerics)
