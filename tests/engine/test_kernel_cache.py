"""Compiled kernels have a private cache without a writable HOME, and a user's variables win."""

import os
import stat
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from support.permissions import UNPRIVILEGED_PYTHON
from support.serve_command import run

from cluster import EngineConfig
from cluster.engine.device import kernel_cache
from cluster.engine.device.kernel_cache import ensure_cache_folder, ensure_triton_cache
from cluster.engine.kernels.native import find_compiler
from cluster.serving.replica.replica import Replica

USE_BOTH_CACHES = """
import pathlib, sys
from triton.runtime.cache import get_cache_manager
from cluster.engine.kernels.gpu import load_kernel
from cluster.engine.kernels.native import load_library
print(load_library(pathlib.Path(sys.argv[1]), ()).answer())
load_kernel("rotate")
print(get_cache_manager("00" * 32).put("text", "name"))
"""


@pytest.fixture(autouse=True)
def _new_machine(tmp_path, monkeypatch):
    """Use the folders `home`, `tmp` and `spare`, and no cache variable."""
    for name in ("home", "tmp", "spare"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "tmp"))
    monkeypatch.setattr(kernel_cache, "SPARE_ROOTS", (str(tmp_path / "spare"),))
    with patch.dict(os.environ, HOME=str(tmp_path / "home"), TMPDIR=str(tmp_path / "tmp")):
        for name in ("XDG_CACHE_HOME", "TRITON_CACHE_DIR", "TRITON_HOME"):
            os.environ.pop(name, None)
        yield


def start_replica():
    Replica(EngineConfig(), Mock(), stuck_after_s=60)


def get_triton_cache():
    return Path(pytest.importorskip("triton").knobs.cache.dir)


@pytest.mark.thorough
@pytest.mark.skipif(find_compiler() is None, reason="needs a C++ compiler")
def test_kernels_are_cached_although_the_home_folder_is_read_only(tmp_path):
    ensure_cache_folder().chmod(0o500)
    (tmp_path / "home").chmod(0o500)
    source = tmp_path / "answer.cpp"
    source.write_text('extern "C" int answer() { return 42; }')

    done = run(["-c", USE_BOTH_CACHES, source], None, program=UNPRIVILEGED_PYTHON)

    assert done.returncode == 0, done.stderr
    answer, triton_file = done.stdout.splitlines()
    assert answer == "42"
    assert Path(triton_file).is_relative_to(tmp_path / "tmp")


def test_a_user_without_a_home_gets_a_private_folder(tmp_path):
    with patch("pathlib.Path.home", side_effect=RuntimeError("no home")):
        folder = ensure_cache_folder()

    assert folder.parent == tmp_path / "tmp"
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700


def test_a_folder_that_others_can_write_to_is_not_used(tmp_path):
    for root in ("home", "tmp", "spare"):
        folder = ensure_cache_folder()
        assert folder.is_relative_to(tmp_path / root)
        folder.chmod(0o777)

    with pytest.raises(OSError, match="set TMPDIR"):
        ensure_cache_folder()


def test_replicas_on_two_nodes_share_no_triton_cache(tmp_path):
    caches = set()
    for host in ("first", "second"):
        with patch.dict(os.environ), patch("socket.gethostname", return_value=host):
            start_replica()
            caches.add(get_triton_cache())

    assert len(caches) == 2
    assert all(cache.is_relative_to(tmp_path / "tmp") for cache in caches)


def test_a_replica_keeps_tritons_default_if_temporary_files_cannot_be_executed():
    default = get_triton_cache()

    with patch("os.statvfs", return_value=Mock(f_flag=os.ST_NOEXEC)):
        start_replica()

    assert get_triton_cache() == default


@pytest.mark.parametrize("variable", ["TRITON_CACHE_DIR", "TRITON_HOME"])
def test_a_replica_keeps_the_users_triton_cache(tmp_path, variable):
    os.environ[variable] = str(tmp_path / "own")

    start_replica()

    assert get_triton_cache().is_relative_to(tmp_path / "own")


def test_a_users_program_keeps_a_triton_cache_that_works():
    default = get_triton_cache()

    ensure_triton_cache()

    assert get_triton_cache() == default


@pytest.mark.slow
def test_fla_has_a_triton_cache_before_transformers_imports_it(tmp_path):
    (tmp_path / "fla.py").write_text("import os; print('cache:', os.getenv('TRITON_CACHE_DIR'))")
    (tmp_path / "file").touch()
    program = "from cluster import OfflineScorer; import fla"
    env = os.environ | {"HOME": str(tmp_path / "file")}

    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=env)

    assert f"cache: {tmp_path / 'tmp'}" in output.decode()
