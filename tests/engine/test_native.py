"""Native libraries are compiled once and cached, and a failed build is only a warning."""

from unittest.mock import patch

import pytest
import torch

from cluster import EngineConfig
from cluster.engine.device.cpu_features import has_features
from cluster.engine.device.kernel_cache import ensure_cache_folder
from cluster.engine.device.selection import compute_dtype
from cluster.engine.kernels import load_kernels
from cluster.engine.kernels.attention import tiled
from cluster.engine.kernels.native import find_compiler, load_library

needs_compiler = pytest.mark.skipif(find_compiler() is None, reason="needs a C++ compiler")


@pytest.fixture
def library(tmp_path, monkeypatch):
    """Build and load a library that returns `answer`, as a new process would."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))

    def load(answer=42, features=()):
        (tmp_path / "answer.cpp").write_text(f'extern "C" int answer() {{ return {answer}; }}')
        return load_library.__wrapped__(tmp_path / "answer.cpp", features)

    return load


@needs_compiler
@pytest.mark.parametrize(
    "damage",
    [
        lambda data: b"",
        lambda data: data[: len(data) // 2],
        lambda data: data[:4096] + bytes(4096) + data[8192:],
    ],
    ids=["empty", "truncated", "zeroed page"],
)
def test_a_library_is_compiled_again_only_if_it_is_broken_or_its_source_changes(library, damage):
    with patch("ctypes.CDLL"):  # A process loads each path only once.
        library()
    (file,) = ensure_cache_folder().iterdir()
    file.write_bytes(damage(file.read_bytes()))
    assert library().answer() == 42
    with patch("subprocess.run", side_effect=AssertionError("compiled again")):
        assert library().answer() == 42
    assert library(43).answer() == 43


@needs_compiler
def test_compiler_errors_are_logged(library, caplog):
    assert library("forty_two") is None
    assert list(ensure_cache_folder().iterdir()) == []
    assert "forty_two" in caplog.text


@pytest.mark.parametrize(
    ("environment", "mode", "message"),
    [
        ({}, 0o770, "set XDG_CACHE_HOME"),
        ({}, 0o707, "set XDG_CACHE_HOME"),
        ({"XDG_CACHE_HOME": __file__}, 0o700, "Not a directory"),
        ({"CXX": "no-such-compiler"}, 0o700, "no C++ compiler"),
        ({"CXX": "env -u LANG no-such-argument"}, 0o700, "no-such-argument"),
    ],
)
def test_no_library_is_built_without_a_private_cache_and_a_compiler(
    library, caplog, environment, mode, message
):
    ensure_cache_folder().chmod(mode)
    with patch.dict("os.environ", {"CXX": "false"} | environment):
        assert library() is None
    assert message in caplog.text


@pytest.mark.parametrize(
    ("compiler", "remedy"), [("false", "set XDG_CACHE_HOME"), ("no-such-compiler", "install g")]
)
def test_the_reason_for_the_fallback_names_the_real_remedy(library, monkeypatch, compiler, remedy):
    ensure_cache_folder().chmod(0o777)
    monkeypatch.setenv("CXX", compiler)
    monkeypatch.setattr("cluster.engine.kernels.cpu.load_library", load_library.__wrapped__)
    with pytest.raises(RuntimeError, match=remedy):
        load_kernels("native", torch.device("cpu"), torch.float32)


def test_a_cpu_without_a_feature_compiles_nothing(library, caplog):
    assert library(features=("no-such-feature",)) is None
    assert caplog.text == ""


@pytest.mark.parametrize("limit", ["", "avx512", "avx2"])
def test_torchs_limit_on_the_instruction_set_applies_to_the_engine(monkeypatch, limit):
    wide = ("avx512_f", "avx512_bf16", "amx_tile")
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: dict.fromkeys(("avx2", *wide), True))
    monkeypatch.setattr(torch.cpu, "_init_amx", lambda: True)
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    torch.backends.cpu.get_cpu_capability()  # torch reads the variable once, so do that first.
    monkeypatch.setenv("ATEN_CPU_CAPABILITY", limit)
    is_wide = limit != "avx2"
    assert has_features(("avx2",))
    assert has_features(("avx512f",)) == tiled.has_amx() == is_wide
    dtype = compute_dtype(EngineConfig(), torch.device("cpu"))
    assert dtype is (torch.bfloat16 if is_wide else torch.float32)
