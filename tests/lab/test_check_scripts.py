"""The programs behind `ops/gpu-check` and `ops/nodes-check`."""

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from click.testing import CliRunner
from support.scoring import load_engine

OPS = Path(__file__).resolve().parents[2] / "ops"


@pytest.fixture
def gpu_check(monkeypatch):
    """Import the script by name, so that its subprocesses can unpickle its functions."""
    monkeypatch.syspath_prepend(OPS)
    return import_module("gpu_check")


def run_on_cpu(gpu_check, folder, *options):
    """Run the GPU check on the CPU, and return its exit status and the report that it wrote."""
    out = folder / "new" / "table.md"
    arguments = ["--device=cpu", "--no-tests", f"--out={out}", *options]
    return CliRunner().invoke(gpu_check.main, arguments).exit_code, out.read_text()


@pytest.mark.slow
def test_gpu_check_writes_a_row_for_a_configuration(tmp_path):
    out = tmp_path / "new" / "table.md"
    options = ["--device=cpu", "--no-tests", "--numerics=reference", f"--out={out}"]
    env = os.environ | {"PYTHON": sys.executable}
    subprocess.run(["bash", OPS / "gpu-check", *options], env=env, cwd=tmp_path, check=True)
    assert out.read_text().count("| tiny | reference | yes, within 0 ulp (limit 0) | ") == 1


def test_gpu_check_reports_each_failed_step_and_continues(gpu_check, tmp_path, monkeypatch):
    failing = Mock(side_effect=RuntimeError("CUDA error\nCompile with"))
    monkeypatch.setattr(gpu_check, "_run_in_subprocess", failing)
    status, table = run_on_cpu(gpu_check, tmp_path)
    assert (status, table.count("| RuntimeError: CUDA error |")) == (1, 11)


def test_gpu_check_lists_the_steps_that_exceed_the_time_limit(gpu_check, tmp_path):
    status, table = run_on_cpu(gpu_check, tmp_path, "--minutes=0.0001")
    assert (status, table.count("| TimeoutError: the time limit was reached")) == (1, 11)


def test_gpu_check_detects_rewards_that_depend_on_the_batch(gpu_check, monkeypatch):
    engine = load_engine("tiny", device="cpu", head_dtype="float32")
    assert gpu_check.check_invariance(engine)
    head = engine.model.apply_head
    monkeypatch.setattr(engine.model, "apply_head", lambda rows: head(rows) + 1e-3 * len(rows))
    assert not gpu_check.check_invariance(engine)


def test_gpu_check_finds_batch_invariant_sizes_with_and_without_biases(gpu_check):
    lines = gpu_check.check_matmul_sizes("cpu")
    assert [int(line.split(" | ")[1]) > 0 for line in lines] == [True, True]


def test_gpu_check_names_existing_test_files(gpu_check):
    assert all((gpu_check.ROOT / path).is_file() for path in gpu_check.TESTS)


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_gpu_check_reports_a_missing_gpu(gpu_check):
    result = CliRunner().invoke(gpu_check.main)
    assert (result.exit_code, result.output.count("no CUDA device found")) == (3, 1)


def test_nodes_check_reports_a_p99_that_does_not_exceed_the_maximum(monkeypatch):
    monkeypatch.syspath_prepend(OPS)
    calls = [(0.1, 0)] * 20 + [(7.0, 0)]
    *_, p99, longest = import_module("nodes_check").format_row("A partition", 8.0, calls)
    assert float(p99.replace(",", "")) <= float(longest.replace(",", "")) == 7000
