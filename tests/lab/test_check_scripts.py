"""The programs behind `ops/gpu-check` and `ops/nodes-check`."""

import os
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from support.scoring import load_engine

from cluster import EngineConfig
from cluster.cli import main
from cluster.engine.parity import QuantizationCost
from cluster.lab.bench.rl_steps import STEPS
from cluster.lab.gpu_check import measurements, report, run, speed

OPS = Path(__file__).resolve().parents[2] / "ops"


def run_on_cpu(folder, *options):
    """Run the GPU check on the CPU, and return its exit status and the report that it wrote."""
    out = folder / "new" / "table.md"
    arguments = ["gpu-check", "--device=cpu", f"--out={out}", *options]
    result = CliRunner().invoke(main, arguments)
    verdict = "a check failed" if result.exit_code else "all checks passed"
    assert result.output.endswith(f"gpu-check: {verdict}; the report is in {out}\n")
    return result.exit_code, out.read_text()


@pytest.mark.slow
def test_gpu_check_writes_a_row_for_a_configuration(tmp_path):
    out = tmp_path / "new" / "table.md"
    options = ["--device=cpu", "--no-tests", "--numerics=reference", f"--out={out}"]
    env = os.environ | {"PYTHON": sys.executable}
    command = ["bash", OPS / "gpu-check", *options]
    output = subprocess.check_output(command, env=env, cwd=tmp_path, stderr=subprocess.STDOUT)
    assert b"gpu-check: all checks passed" in output
    assert out.read_text().count("| tiny | reference | yes, within 0 ulp (limit 0) | ") == 1


def test_gpu_check_finds_packages_on_the_callers_python_path(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('found')")
    env = os.environ | {"PYTHON": sys.executable, "PYTHONPATH": str(tmp_path)}
    output = subprocess.check_output(["bash", OPS / "gpu-check", "--help"], env=env, text=True)
    assert output.startswith("found")


def test_gpu_check_reports_each_failed_step_and_continues(tmp_path, monkeypatch):
    failing = Mock(side_effect=RuntimeError("CUDA error\nCompile with"))
    monkeypatch.setattr(report, "_run_in_subprocess", failing)
    status, table = run_on_cpu(tmp_path, "--full")
    assert status == 1
    assert table.count("| RuntimeError: CUDA error |") == 9


def test_gpu_check_lists_the_steps_that_exceed_the_time_limit(tmp_path):
    status, table = run_on_cpu(tmp_path, "--full", "--minutes=0.0001")
    assert status == 1
    assert table.count("| TimeoutError: the time limit was reached") == 9


@pytest.mark.slow
def test_gpu_check_detects_rewards_that_depend_on_the_batch(monkeypatch):
    engine = load_engine("tiny", device="cpu", head_dtype="float32")
    assert measurements.check_invariance(engine)
    head = engine.forward.apply_head
    monkeypatch.setattr(engine.forward, "apply_head", lambda rows: head(rows) + 1e-3 * len(rows))
    assert not measurements.check_invariance(engine)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "shift", "passes"),
    [("8B, random", 0.74, True), ("8B, random", 1.41, False), ("a user's", 0.74, False)],
)
def test_gpu_check_allows_only_its_deep_random_model_more_fp8_noise(
    monkeypatch, smallest_checkpoint, name, shift, passes
):
    def verify(config, original=measurements.verify):
        exact = original(config)
        spread = np.std([row.pipeline for row in exact.rows])
        rows = [replace(row, engine=row.pipeline + shift * spread) for row in exact.rows]
        return replace(exact, quantized=QuantizationCost("fp8", tuple(rows)))

    monkeypatch.setattr(measurements, "verify", verify)
    monkeypatch.setattr(measurements, "TIMING_S", 1e-9)
    config = EngineConfig(model=str(smallest_checkpoint), device="cpu", numerics="fast")
    [plan] = measurements.measure(name, config).plans
    assert plan.passed is passes


def test_gpu_check_finds_batch_invariant_sizes_with_and_without_biases():
    lines = measurements.check_matmul_sizes("cpu")
    assert [int(line.split(" | ")[1]) > 0 for line in lines] == [True, True]


def test_gpu_check_names_existing_test_files():
    assert all((run.ROOT / path).exists() for path in run.TESTS)


@pytest.mark.thorough
def test_gpu_check_reports_a_vllm_that_does_not_start(tmp_path, monkeypatch, smallest_checkpoint):
    monkeypatch.setattr(report, "_run_in_subprocess", lambda _, work, *args: work(*args))
    monkeypatch.setattr(measurements, "TIMING_S", 1e-9)
    status, table = run_on_cpu(tmp_path, f"--model={smallest_checkpoint}", "--vllm=/no/python")
    assert f"| {smallest_checkpoint} | invariant | yes, within " in table
    assert status == 1
    assert table.count("| RL steps | ConfigError: --vllm must be the path") == 1


@pytest.mark.thorough
def test_gpu_check_times_six_steps_and_one_chat():
    *rows, _, note = speed.measure_steps(EngineConfig(model="tiny", device="cpu"), None)
    assert [row.split(" | ")[0] for row in rows] == [f"| {name}" for name in STEPS]
    assert len(rows) == 7
    assert note.startswith("vLLM was not compared")


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
@pytest.mark.parametrize(("has_cuda", "remedy"), [(True, "driver"), (False, "one with CUDA")])
def test_gpu_check_reports_a_missing_gpu(monkeypatch, has_cuda, remedy):
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: has_cuda)
    result = CliRunner().invoke(main, ["gpu-check"])
    assert result.exit_code == 3
    assert result.output.count("no CUDA device found") == 1
    assert remedy in result.output


def test_nodes_check_reports_a_p99_that_does_not_exceed_the_maximum(monkeypatch):
    monkeypatch.syspath_prepend(OPS / "checks")
    calls = [(0.1, 0)] * 20 + [(7.0, 0)]
    *_, p99, longest = import_module("nodes").format_row("A partition", 8.0, calls)
    assert float(p99.replace(",", "")) <= float(longest.replace(",", "")) == 7000
