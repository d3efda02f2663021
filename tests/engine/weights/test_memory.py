"""Low memory changes how weights are stored but no reward. An oversized model is rejected."""

import pytest
import torch
from safetensors.torch import load_file
from support.blas import skip_if_blas_rounds_by_row_position
from support.checkpoints import save_adapter
from support.heads import CHATS, FAMILIES, save_family
from support.scoring import alone, load_engine, rewards, unrelated

from cluster import EngineConfig
from cluster.doctor import model_checks
from cluster.engine import invariance
from cluster.engine.device import free_host_memory
from cluster.engine.weights import memory
from cluster.errors import ConfigError, ModelRefused

SETTINGS = {"device": "cpu", "compute": "float32", "head_dtype": "float32"}


@pytest.fixture
def stored_bytes(random_checkpoint):
    return sum(t.nbytes for t in load_file(random_checkpoint / "model.safetensors").values())


def held_bytes(engine):
    return sum(weight.nbytes for weight in engine.model.module.parameters())


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["plain", "adapter", "ArmoRM"])
def test_with_low_memory_weights_stay_in_bfloat16_and_rewards_are_equal(
    random_checkpoint, stored_bytes, tmp_path, monkeypatch, kind
):
    model = random_checkpoint
    if kind == "adapter":
        model = save_adapter(tmp_path, model, task_type="SEQ_CLS")
    elif kind == "ArmoRM":
        model = save_family(tmp_path / "model", model, FAMILIES[kind])

    roomy = load_engine(model, **SETTINGS)
    monkeypatch.setattr(
        "cluster.engine.weights.memory.read_free_bytes", lambda _: int(1.5 * stored_bytes)
    )
    tight = load_engine(model, **SETTINGS)

    assert held_bytes(tight) < 1.1 * stored_bytes < 2 * stored_bytes <= held_bytes(roomy)
    assert tight.info == roomy.info
    encodings = roomy.encoder.encode_all(CHATS)
    assert rewards(tight, encodings) == alone(tight, encodings) == rewards(roomy, encodings)


def test_doctor_and_the_loader_reject_an_oversized_model_with_one_message(
    random_checkpoint, stored_bytes, monkeypatch
):
    monkeypatch.setattr("cluster.engine.weights.memory.read_free_bytes", lambda _: stored_bytes - 1)
    *_, check = model_checks(EngineConfig(model=str(random_checkpoint)))
    monkeypatch.delattr("cluster.engine.weights.loaded_model.load_module")
    with pytest.raises(ModelRefused, match="does not fit") as refusal:
        load_engine(random_checkpoint)
    assert check.state == "problem"
    assert check.found == str(refusal.value)


CGROUPS = {
    "0::/job/step": {
        "job/memory.max": 1000,
        "job/memory.current": 700,
        "job/memory.stat": "anon 500\nactive_file 50\ninactive_file 150",
        "job/step/memory.max": "max",
    },
    "4:memory:/docker/not-mounted": {
        "memory/memory.limit_in_bytes": 1000,
        "memory/memory.usage_in_bytes": 700,
        "memory/memory.stat": "inactive_file 1\ntotal_active_file 50\ntotal_inactive_file 150",
    },
}


@pytest.mark.parametrize("entry", CGROUPS)
def test_the_limit_of_an_enclosing_cgroup_counts(tmp_path, monkeypatch, entry):
    for name, content in {"own": f"1:cpu:/\n{entry}", **CGROUPS[entry]}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    monkeypatch.setattr(free_host_memory, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(free_host_memory, "PROCESS_CGROUPS", tmp_path / "own")
    assert memory.read_free_bytes("cpu") == 500
    with pytest.raises(ModelRefused, match="does not fit"):
        load_engine("tiny", device="cpu")


@pytest.mark.parametrize("device", ["gpu", f"cuda:{torch.cuda.device_count()}"])
def test_the_error_for_a_missing_device_names_the_device(device):
    with pytest.raises(ConfigError, match=f"'{device}'.* cpu"):
        load_engine("tiny", device=device)


def test_a_row_count_is_probed_on_first_use_and_skipped_if_it_differs(
    random_checkpoint, monkeypatch
):
    skip_if_blas_rounds_by_row_position()
    probed = []
    computed = []

    def differs_at_1024(rows, *_):
        probed.append(len(rows))
        return rows + (len(rows) == 1024)

    monkeypatch.setattr(invariance.probing, "linear", differs_at_1024)
    engine = load_engine(random_checkpoint, **SETTINGS)
    assert not {1024, 1152} & set(probed)

    embedding = engine.model.module.get_input_embeddings()
    embedding.register_forward_pre_hook(lambda _, ids: computed.append(ids[0].numel()))
    for expected_probes in ({1024, 1152}, set()):
        probed.clear()
        engine.prefix_cache.clear()
        rewards(engine, unrelated(1000))
        assert set(probed) == expected_probes
        assert computed[-1] == 1152


@pytest.mark.parametrize("numerics", ["invariant", "reference"])
def test_progress_advances_with_each_layer(load, numerics):
    engine = load(numerics=numerics)
    before = engine.progress
    rewards(engine, unrelated(5))
    assert engine.progress == before + 2
