"""What `replica.backend: vllm` rejects before it starts vLLM, and the hints that suggest it.

The tests that need vLLM run from `ops/vllm-check`.
"""

import os
import shutil
import subprocess
import sys
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from support.architectures import save_random
from support.checkpoints import edit_config, edit_weights, save_adapter
from support.scoring import load_engine
from support.serving import config_file
from support.trained import add_sign_of_trl, save_eos_adapter
from transformers import AutoTokenizer

from cluster.checkpoint import locate
from cluster.config import EngineConfig, FakeGpuConfig
from cluster.config.loader import packaged
from cluster.doctor import model_checks
from cluster.engine.vllm import backend as vllm_backend
from cluster.engine.vllm.process import WorkerProcess
from cluster.errors import ConfigError, DeviceLost, ModelRefused
from cluster.launch.serve.serve_config import load_config_file
from cluster.offline.identity import ScorerIdentity
from cluster.serving.replica import backends
from cluster.types import Encoding

FACTORY = backends.get_backend_factory("vllm", FakeGpuConfig())
SHIPPED = packaged("serve_vllm.yaml")
PYTHON = "Replica.ray_actor_options.runtime_env.py_executable"
LORA = "base_model.model.model.layers.0.self_attn.q_proj.lora_A.weight"
LONGROPE = {
    "rope_type": "longrope",
    "rope_theta": 1e4,
    "original_max_position_embeddings": 64,
    "short_factor": [1.0] * 2,
    "long_factor": [2.0] * 2,
}


@pytest.fixture
def folder(smallest_checkpoint, tmp_path):
    return shutil.copytree(smallest_checkpoint, tmp_path / "model")


def fetch(model, **settings):
    return FACTORY.fetch(EngineConfig(model=str(model), device="cpu", numerics="fast", **settings))


def rename(old, new):
    return lambda weights: weights.update({new: weights.pop(old)})


def wrap_like_ddp(weights):
    weights.update({f"module.{name}": weights.pop(name) for name in list(weights)})


def lose_quantized_tensors(folder):
    edit_config(folder, quantization_config={"quant_method": "gptq", "bits": 4})
    layer = "model.layers.0.self_attn.k_proj"
    edit_weights(folder, rename(f"{layer}.weight", f"{layer}.qweight"))


def test_the_shipped_config_needs_only_an_interpreter(tmp_path):
    load_config_file(config_file(tmp_path, {PYTHON: sys.executable}, SHIPPED))
    absent = config_file(tmp_path, {PYTHON: str(tmp_path / "python")}, SHIPPED)
    load_config_file(absent, files_here=False)
    with pytest.raises(ConfigError, match=r"py_executable .* no such file"):
        load_config_file(absent)


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("numerics", "invariant", "varies slightly with its batch"),
        ("numerics", "reference", "set engine.numerics to fast"),
        ("head", "judge", "a judge's probabilities"),
        ("head", "nemotron", "not custom heads"),
        ("label", 1, "one output"),
        ("activation", "sigmoid", "raw logits"),
        ("quantization", "fp8", "serves quantized checkpoints"),
        ("verify_at_start", True, "its own comparison"),
        ("cuda_graph_rows", 512, "does not use this setting"),
        ("device", "cuda:1", "the GPUs that Ray assigns"),
    ],
)
def test_a_setting_that_vllm_cannot_honour_is_rejected(tmp_path, name, value, reason):
    file = config_file(tmp_path, {f"args.engine.{name}": value}, SHIPPED)
    with pytest.raises(ConfigError, match=reason):
        load_config_file(file, files_here=False)


def test_the_engines_shipped_config_can_switch_to_vllm(folder):
    switch = {"replica": {"backend": "vllm"}, "engine": {"numerics": "fast"}}
    load_config_file(packaged("serve.yaml"), switch, files_here=False)
    config = EngineConfig(model=str(folder), device="cuda", gpu_memory_utilization=0.5)
    assert vllm_backend.build_options(config, 64)["gpu_memory_utilization"] == 0.5


@pytest.mark.parametrize("prompt_cache_mib", [None, 0])
def test_vllm_gets_the_documented_share_of_a_gpu_by_default(folder, prompt_cache_mib):
    config = EngineConfig(model=str(folder), device="cuda", prompt_cache_mib=prompt_cache_mib)
    assert vllm_backend.build_options(config, 64)["gpu_memory_utilization"] == 0.92


REJECTED = {
    "custom reward head": lambda folder: (folder / "reward_head.json").write_text(
        '{"layers": ["score"], "output": "sigmoid"}'
    ),
    "custom Python code": lambda folder: edit_config(folder, auto_map={"AutoModel": "own.Model"}),
    "ForSequenceClassification": lambda folder: edit_config(folder, architectures=["LlamaModel"]),
    "dynamic RoPE": lambda folder: edit_config(
        folder, rope_parameters={"rope_type": "dynamic", "rope_theta": 1e4, "factor": 2.0}
    ),
    "max_tokens to at most 64": lambda folder: edit_config(folder, rope_parameters=LONGROPE),
    "lacks model.norm.weight": lambda folder: edit_weights(
        folder, lambda weights: weights.pop("model.norm.weight")
    ),
    "has score.bias": lambda folder: edit_weights(
        folder, lambda weights: weights.update({"score.bias": torch.ones(1)})
    ),
    "no unquantized tensor named score.weight": lambda folder: edit_weights(folder, wrap_like_ddp),
    "lacks tensors of layers.0.self_attn.k_proj": lose_quantized_tensors,
    "is or contains an adapter": lambda folder: save_adapter(folder, folder),
    "not a decoder-only model": lambda folder: edit_config(
        folder, model_type="bert", architectures=["BertForSequenceClassification"]
    ),
}


@pytest.mark.parametrize("reason", REJECTED)
def test_a_model_that_vllm_cannot_score_exactly_is_rejected(folder, reason):
    REJECTED[reason](folder)
    with pytest.raises(ModelRefused, match=reason):
        fetch(folder, trust_remote_code=True)


@pytest.mark.parametrize(
    ("options", "change", "tensor"),
    [
        ({"use_dora": True}, dict, "lora_magnitude_vector"),
        ({"target_modules": ["score"]}, dict, "score.lora_A"),
        ({"modules_to_save": ["norm"]}, dict, "norm.weight"),
        ({}, lambda weights: weights.pop(LORA), "q_proj.lora_B"),
        ({}, rename(LORA, LORA.replace(".0.", ".9.")), "layers.9"),
        ({}, lambda weights: weights.update({LORA: torch.ones(4, 8)}), "q_proj.lora_A"),
    ],
)
def test_an_adapter_with_a_tensor_that_vllm_would_not_apply_is_rejected(
    folder, tmp_path, options, change, tensor
):
    adapter = save_adapter(tmp_path / "adapter", folder, **options)
    edit_weights(adapter, change, "adapter_model.safetensors")
    with pytest.raises(ModelRefused, match=f"{tensor}.* cannot be applied as plain LoRA"):
        fetch(folder, adapters={"a": str(adapter)})


@pytest.mark.parametrize("init", ["lora_ga", "pissa"])
def test_an_adapter_that_was_trained_on_a_changed_base_is_rejected(folder, tmp_path, init):
    adapter = save_adapter(tmp_path / "adapter", folder)
    edit_config(adapter, "adapter_config.json", init_lora_weights=init)
    with pytest.raises(ModelRefused, match=f"init_lora_weights: {init}"):
        fetch(folder, adapters={"a": str(adapter)})


def test_a_base_model_without_a_head_is_rejected(folder, tmp_path):
    adapters = {"a": str(save_adapter(tmp_path / "adapter", folder, task_type="SEQ_CLS"))}
    fetch(folder, adapters=adapters)
    edit_weights(folder, lambda weights: weights.pop("score.weight"))
    with pytest.raises(ModelRefused, match="only its adapters have a reward head"):
        fetch(folder, adapters=adapters)


def test_vllm_gets_an_adapters_ids_without_its_pad_token(folder, tmp_path, monkeypatch):
    def reward_last_id(method, *arguments):
        if method == "score":
            return [(float(ids[-1]), 0) for ids in arguments[0]]
        return dict.fromkeys(["version", "hardware", "prefix_cache", "rank_pids"], "")

    monkeypatch.setattr(vllm_backend, "WorkerProcess", lambda: Mock(call=reward_last_id))
    monkeypatch.setattr(vllm_backend, "compute_expected", lambda *_: None)
    adapter = save_eos_adapter(tmp_path / "adapter", folder)
    add_sign_of_trl(adapter)
    eos_id = AutoTokenizer.from_pretrained(adapter).eos_token_id
    ids = np.array([10, 11, eos_id], np.int32)

    backend = vllm_backend.VllmBackend(fetch(folder, adapters={"a": str(adapter)}))
    scores = backend.score([Encoding(ids), Encoding(ids, adapter="a")])

    assert [score.reward for score in scores] == [eos_id, 11]


def test_a_replica_without_vllm_names_its_interpreter(monkeypatch):
    monkeypatch.setattr(backends, "find_spec", lambda _: None)
    with pytest.raises(ModelRefused, match=f"not installed for {sys.executable}.*py_executable"):
        FACTORY(fetch(locate("tiny")))


def test_a_failed_call_ends_the_process_and_reports_the_cause():
    worker = WorkerProcess()
    assert worker.is_running
    with pytest.raises(DeviceLost, match=r"AttributeError: .*absent"):
        worker.call("absent")
    assert not worker.is_running
    with pytest.raises(DeviceLost, match="exited with code"):
        worker.call("wake")


def test_a_process_whose_rank_died_is_not_running():
    worker = WorkerProcess()
    with subprocess.Popen(["sleep", "600"]) as rank:
        worker.watch_ranks([rank.pid])
        assert worker.is_running
        rank.kill()
        os.waitid(os.P_PID, rank.pid, os.WEXITED | os.WNOWAIT)
        assert not worker.is_running
    assert not worker.is_running
    worker.stop()


@pytest.fixture
def workers(monkeypatch):
    """Replace vLLM's process with a script whose rewards are 0, and return those that started."""
    started = []

    class Worker:
        def __init__(self):
            self.is_running = True
            self.calls = []
            started.append(self)

        def stop(self):
            self.is_running = False

        def watch_ranks(self, pids):
            pass

        def call(self, method, *arguments):
            if not self.is_running:
                raise DeviceLost("vLLM's process exited")
            self.calls.append(method)
            if method == "score":
                return [(0.0, 0)] * len(arguments[0])
            return {"version": "0", "hardware": "cpu", "prefix_cache": True, "rank_pids": []}

    monkeypatch.setattr(vllm_backend, "WorkerProcess", Worker)
    monkeypatch.setattr(vllm_backend, "compute_expected", lambda *_: [])
    return started


def test_a_weight_update_restarts_a_dead_vllm(folder, tmp_path, workers):
    adapter = save_adapter(tmp_path / "adapter", folder)
    backend = vllm_backend.VllmBackend(fetch(folder, adapters={"a": str(adapter)}))
    workers[0].stop()
    assert backend.lost_process
    backend.load_weights(dict.fromkeys(backend.shapes, ()), "v2")
    stages = ["stage"] * len(backend.shapes)
    assert workers[1].calls == ["load", "add_adapter", *stages, "reload_weights"]
    assert backend.score([Encoding(np.array([7]))])[0].revision == "v2"
    assert not backend.lost_process


def test_a_score_has_the_identity_of_the_model(folder, workers):
    backend = vllm_backend.VllmBackend(fetch(folder))
    (score,) = backend.score([Encoding(np.array([7]))])
    assert ScorerIdentity.from_score(score) == ScorerIdentity.from_info(backend.info)


def find_hints(folder):
    checks = model_checks(EngineConfig(model=str(folder), device="cpu"))
    return [check.state for check in checks if "replica.backend: vllm" in check.found]


@pytest.mark.parametrize(
    ("method", "hints"), [("gptq", ["problem"]), ("awq", ["problem"]), ("bitsandbytes", [])]
)
def test_doctor_suggests_vllm_for_quantized_checkpoints(folder, method, hints):
    assert find_hints(folder) == []
    edit_config(folder, quantization_config={"quant_method": method, "bits": 4})
    assert find_hints(folder) == hints


def test_doctor_and_the_engine_suggest_vllm_for_a_hybrid_model(tmp_path):
    save_random(tmp_path, "Lfm2Config", {"layer_types": ["conv", "full_attention"]})
    assert find_hints(tmp_path) == ["note"]
    (fallback,) = load_engine(tmp_path).info.fallbacks
    assert "replica.backend: vllm" in fallback
