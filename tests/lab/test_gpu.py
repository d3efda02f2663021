"""The check for machines with a GPU, as far as one without can try it."""

import pytest
import torch
from click.testing import CliRunner

from cluster.lab.bench import gpu


def check(*arguments):
    return CliRunner().invoke(gpu.main, [*map(str, arguments)])


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_a_machine_without_a_gpu_is_told_so_in_a_line():
    done = check()
    assert (done.exit_code, len(done.output.splitlines())) == (3, 1)
    assert "no GPU here" in done.output


@pytest.mark.slow
def test_a_configuration_is_compared_timed_and_written_to_the_table(tmp_path):
    out = tmp_path / "new" / "table.md"
    done = check("--device=cpu", "--no-tests", "--numerics=reference", "--out", out)
    assert done.exit_code == 0, done.output
    head, _, titles, _, row = out.read_text().splitlines()
    assert head.startswith("date 20")
    assert titles.count("|") == row.count("|")
    assert row.startswith("| tiny | reference | off | yes, 0 of 0 ulp off | ")


def test_what_a_device_cannot_do_is_a_row_and_the_others_are_made(tmp_path, monkeypatch):
    def lost(*_):
        raise RuntimeError("CUDA error in a kernel\nCompile with TORCH_USE_CUDA_DSA")

    monkeypatch.setattr(gpu, "_apart", lost)
    done = check("--device=cpu", "--no-tests", "--out", tmp_path / "table.md")
    assert done.exit_code == 1
    rows = [line for line in done.output.splitlines() if line.startswith("| tiny")]
    assert len(rows) == 6
    assert all("RuntimeError: CUDA error in" in row and "Compile" not in row for row in rows)


def test_what_the_time_does_not_allow_is_named(tmp_path):
    done = check("--device=cpu", "--no-tests", "--minutes=0.0001", "--out", tmp_path / "table.md")
    assert done.exit_code == 1
    assert "| long-8k | TimeoutError: the time is up" in done.stdout


def test_row_counts_are_tried_with_and_without_biases():
    llama, qwen = (line.split(" | ") for line in gpu.row_counts("cpu"))
    assert (llama[0], qwen[0]) == ("| Llama-3-8B", "| Qwen2-7B, with biases")
    assert min(int(llama[1]), int(qwen[1])) > 0
