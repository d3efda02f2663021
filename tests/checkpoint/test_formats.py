"""Pickled, quantized and trainer-saved checkpoints score as the weights that they contain."""

import json
import os
import shutil
from fractions import Fraction

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from support.architectures import chats, plain_rewards
from support.checkpoints import changed, edit_config, edit_weights, save_adapter
from support.heads import FAMILIES, save_family
from support.scoring import load_engine, rewards

from cluster import EngineConfig, verify
from cluster.doctor import model_checks
from cluster.errors import ModelRefused

CHATS = chats(60)


@pytest.fixture
def folder(tmp_path, random_checkpoint):
    return shutil.copytree(random_checkpoint, tmp_path / "model")


def assert_scores_as(folder, original):
    engine = load_engine(folder, dtype="float32")
    assert rewards(engine, CHATS) == pytest.approx(plain_rewards(original, CHATS), abs=1e-4)
    assert [c for c in model_checks(EngineConfig(model=str(folder))) if c.state != "ok"] == []
    return engine


def assert_rejected(folder, reason, **settings):
    with pytest.raises(ModelRefused, match=reason) as raised:
        load_engine(folder, **settings)
    *_, last = model_checks(EngineConfig(model=str(folder), **settings))
    assert last.state == "problem"
    assert last.found == str(raised.value)
    return last.found


def take_weights(folder):
    weights = load_file(folder / "model.safetensors")
    (folder / "model.safetensors").unlink()
    return {name: tensor.clone() for name, tensor in weights.items()}


@pytest.mark.thorough
@pytest.mark.parametrize("zipped", [True, False])
def test_a_deepspeed_chat_checkpoint_loads(folder, random_checkpoint, zipped, monkeypatch):
    monkeypatch.setattr("cluster.checkpoint.tensor_files.FULL_HASH_MAX_BYTES", 4096)
    weights = {
        name.replace("model.", "rwtransformer.").replace("score", "v_head"): tensor
        for name, tensor in take_weights(folder).items()
    }
    edit_config(folder, architectures=["LlamaModel"], id2label=..., label2id=...)
    torch.save(weights, folder / "pytorch_model.bin", _use_new_zipfile_serialization=zipped)
    revision = assert_scores_as(folder, random_checkpoint).info.revision
    weights["v_head.weight"] *= 2
    torch.save(weights, folder / "pytorch_model.bin", _use_new_zipfile_serialization=zipped)
    assert load_engine(folder).info.revision != revision


def test_pickled_shards_load_and_none_may_be_missing(folder, random_checkpoint):
    weights = take_weights(folder)
    files = {name: f"pytorch_model-{i}.bin" for i, name in enumerate(weights)}
    for name, file in files.items():
        torch.save({name: weights[name]}, folder / file)
    index = {"metadata": {}, "weight_map": files}
    (folder / "pytorch_model.bin.index.json").write_text(json.dumps(index))
    assert_scores_as(folder, random_checkpoint)
    (folder / "pytorch_model-3.bin").unlink()
    with pytest.raises(ModelRefused, match="lacks pytorch_model-3"):
        load_engine(folder)


@pytest.mark.slow
@pytest.mark.parametrize("file", ["adapter_model.safetensors", "adapter_model.bin"])
def test_an_adapter_saved_as_a_trainers_state_dict_loads(tmp_path, random_checkpoint, file):
    peft = pytest.importorskip("peft")
    original = save_adapter(tmp_path / "peft", random_checkpoint, task_type="SEQ_CLS")
    model = peft.AutoPeftModelForSequenceClassification.from_pretrained(original)
    model.score.modules_to_save.default.weight.data *= -2
    model.save_pretrained(original)
    state = {n: t.clone() for n, t in model.state_dict().items() if "lora_" in n or "score" in n}
    assert "base_model.model.score.modules_to_save.default.weight" in state
    folder = shutil.copytree(original, tmp_path / "trainer")
    (folder / "adapter_model.safetensors").unlink()
    (torch.save if file.endswith(".bin") else save_file)(state, folder / file)
    assert_scores_as(folder, original)
    assert verify(EngineConfig(model=str(folder), numerics="reference", max_tokens=64)).passed


@pytest.mark.thorough
@pytest.mark.parametrize("task_type", [None, "SEQ_CLS"])
def test_an_adapter_in_the_folder_of_its_base_is_applied(
    folder, tmp_path, random_checkpoint, task_type, monkeypatch
):
    pytest.importorskip("peft")
    adapter = save_adapter(tmp_path / "peft", random_checkpoint, task_type=task_type)
    for path in adapter.glob("adapter_*"):
        shutil.copy(path, folder)
    assert_scores_as(folder, adapter)
    edit_weights(folder, lambda weights: weights.pop("model.norm.weight"))
    assert_rejected(folder, "lacks model.norm.weight")
    take_weights(folder)
    assert_rejected(folder, "remove config.json")
    monkeypatch.setattr("cluster.engine.weights.load_checks.find_spec", lambda _: None)
    assert_rejected(folder, "contains an adapter, which requires the peft package")


def compressed_tensors(format, **weights):
    group = {"targets": ["Linear"], "weights": {"strategy": "channel", **weights}, "format": format}
    return {
        "quant_method": "compressed-tensors",
        "quantization_status": "compressed",
        "format": format,
        "config_groups": {"group_0": group},
        "ignore": ["score"],
    }


QUANTIZED = {
    "block FP8": {"quant_method": "fp8", "weight_block_size": [32, 32]},
    "channel FP8": compressed_tensors("float-quantized", type="float", num_bits=8),
    "packed INT4": compressed_tensors("pack-quantized", type="int", num_bits=4),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", QUANTIZED)
def test_a_quantized_checkpoint_scores_as_its_values_times_their_scales(folder, tmp_path, kind):
    if kind != "block FP8":
        pytest.importorskip("compressed_tensors")

    stored = load_file(folder / "model.safetensors")
    exact = {}
    generator = torch.Generator().manual_seed(0)
    for name in [name for name in stored if "_proj" in name]:
        rows, columns = stored.pop(name).shape
        values = torch.randint(-7, 8, (rows, columns), generator=generator)
        block = (32, 32) if kind == "block FP8" else (1, columns)
        grid = (rows // block[0], columns // block[1])
        scales = 2.0 ** torch.randint(-7, -4, grid, generator=generator)
        exact[name] = values * torch.kron(scales, torch.ones(block))
        stored[f"{name}_scale_inv" if kind == "block FP8" else f"{name}_scale"] = scales
        if kind == "packed INT4":
            nibbles = (values + 8).view(rows, -1, 8) << 4 * torch.arange(8)
            stored[f"{name}_packed"] = nibbles.sum(-1).to(torch.int32)
            stored[f"{name}_shape"] = torch.tensor([rows, columns])
        else:
            stored[name] = values.to(torch.float8_e4m3fn)

    original = changed(tmp_path / "exact", folder, lambda weights: weights.update(exact))
    (folder / "model.safetensors").unlink()
    save_file(stored, folder / "model.safetensors", {"format": "pt"})
    edit_config(folder, quantization_config=QUANTIZED[kind])

    assert assert_scores_as(folder, original).info.forward == "packed"
    assert verify(EngineConfig(model=str(folder), max_tokens=64)).passed


STATIC_FP8 = {
    "AutoFP8": {"quant_method": "fp8", "activation_scheme": "static"},
    "compressed-tensors": compressed_tensors(
        "float-quantized", type="float", num_bits=8, strategy="tensor"
    ),
}


def quantize_per_tensor(folder, kind, *parts):
    """Store the matrices whose names contain one of `parts` in FP8; return their exact values."""
    if kind == "compressed-tensors":
        pytest.importorskip("compressed_tensors")
    exact = {}

    def quantize(weights):
        for name, weight in list(weights.items()):
            if weight.dim() == 2 and any(part in name for part in parts):
                weights[name] = (weight * 64).to(torch.float8_e4m3fn)
                weights[f"{name}_scale"] = torch.tensor([1 / 64])
                weights[name.replace(".weight", ".input_scale")] = torch.tensor([0.5])
                exact[name] = weights[name].float() / 64

    edit_weights(folder, quantize)
    edit_config(folder, quantization_config=STATIC_FP8[kind])
    return exact


@pytest.mark.parametrize("kind", STATIC_FP8)
def test_per_tensor_scales_apply_and_none_may_be_missing(folder, random_checkpoint, tmp_path, kind):
    exact = quantize_per_tensor(folder, kind, "_proj")
    original = changed(tmp_path / "exact", random_checkpoint, lambda weights: weights.update(exact))
    assert_scores_as(folder, original)
    edit_weights(folder, lambda weights: weights.pop("model.layers.0.mlp.up_proj.weight_scale"))
    assert_rejected(folder, "lacks the quantization scale of model.layers.0.mlp.up_proj.weight")


@pytest.mark.parametrize(
    ("family", "part", "settings", "reason"),
    [
        (None, "score", {"activation": "sigmoid"}, "quantized head"),
        ("INF-ORM", "score", {}, "quantized head"),
        ("Nemotron-Reward", "lm_head", {"head": "nemotron"}, "quantized head"),
        ("InternLM2-Reward", "wqkv", {}, "quantized InternLM2"),
    ],
)
def test_tensors_that_transformers_does_not_dequantize_are_rejected(
    folder, tmp_path, family, part, settings, reason
):
    if family:
        folder = save_family(tmp_path / "family", folder, FAMILIES[family])
    quantize_per_tensor(folder, "AutoFP8", part)
    assert_rejected(folder, reason, **settings)


def pickle_an_object(folder):
    torch.save({**take_weights(folder), "rate": Fraction(1, 3)}, folder / "pytorch_model.bin")


def truncate_a_pickle(folder):
    torch.save(take_weights(folder), folder / "pytorch_model.bin")
    os.truncate(folder / "pytorch_model.bin", 10_000)


UNSUPPORTED = {
    "unsafe to unpickle": pickle_an_object,
    "is truncated": truncate_a_pickle,
    "has no weights": take_weights,
    "this quantization method is not supported": lambda folder: edit_config(
        folder, quantization_config={"quant_method": "gptq", "bits": 4}
    ),
    "encoder-decoder models are not supported": transformers.T5Config().save_pretrained,
    "no text classifier for this vision model": transformers.LlavaConfig().save_pretrained,
    "lacks model.layers.2": lambda folder: edit_config(folder, num_hidden_layers=3),
}


@pytest.mark.parametrize("reason", UNSUPPORTED)
def test_doctor_and_the_loader_give_the_same_short_reason(folder, reason):
    UNSUPPORTED[reason](folder)
    assert len(assert_rejected(folder, reason).replace(str(folder), "")) < 300
