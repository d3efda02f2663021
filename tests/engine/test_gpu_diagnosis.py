"""A GPU that torch cannot use is explained before any download."""

import pytest
import torch

from cluster import EngineConfig
from cluster.engine.device import gpu_diagnosis
from cluster.engine.engine import Engine
from cluster.errors import ConfigError
from cluster.serving.replica.backends import EngineFactory, VllmFactory


@pytest.fixture
def install(monkeypatch):
    def install(built, driver):
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)  # NVML works with any driver.
        monkeypatch.setattr(torch.version, "cuda", built)
        monkeypatch.setattr(gpu_diagnosis, "read_driver_cuda", lambda: driver)

    return install


@pytest.mark.parametrize(
    ("built", "driver", "remedy"),
    [
        ("13.2", 12, "only CUDA 12.*pip install.*cu126"),
        (None, 12, "without CUDA.*pip install.*cu126"),
        (None, 13, "without CUDA.*pip install --force-reinstall torch"),
        ("12.6", 11, "update the driver"),
        ("12.6", 13, "CUDA_VISIBLE_DEVICES"),
        ("13.2", None, "no NVIDIA driver"),
    ],
)
def test_cuda_is_refused_with_its_remedy_before_the_model_is_read(install, built, driver, remedy):
    install(built, driver)
    for load in (Engine.load, EngineFactory().fetch, VllmFactory().fetch):
        with pytest.raises(ConfigError, match=remedy):
            load(EngineConfig(model="/no/such/model", device="cuda"))


@pytest.mark.parametrize(
    ("driver", "visible", "n_warnings"),
    [(12, None, 1), (None, "0", 1), (12, "", 0), (None, None, 0)],
)
def test_auto_serves_on_the_cpu_and_says_so_if_a_gpu_was_expected(
    install, monkeypatch, driver, visible, n_warnings
):
    install("13.2", driver)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    info = Engine.load(EngineConfig(model="tiny", numerics="reference")).info
    assert info.device == "cpu"
    assert sum("CPU instead of the GPU" in line for line in info.fallbacks) == n_warnings
