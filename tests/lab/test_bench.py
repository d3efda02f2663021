"""Every benchmark runs to its table as its user types it, and what is counted is counted right."""

import json
import shlex
import subprocess
import sys
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
import ray
from click.testing import CliRunner
from support.scoring import unrelated

from cluster import Score
from cluster.cli import main
from cluster.cli.bench import VIEWS
from cluster.config import FakeGpuConfig, ReplicaConfig
from cluster.errors import Overloaded
from cluster.lab.bench import cluster, dialects, hops, models, posts, training
from cluster.lab.bench.load import closed_loop
from cluster.lab.bench.training_count import count_training
from cluster.rlhf.config import LoraSettings, TrainConfig
from cluster.serving.deployment.local_cluster import local_service

ENGINE = "engine --device=cpu --workload=grouped --rounds=1 --box=0.01"


@pytest.fixture
def bench(tmp_path, monkeypatch):
    """Runs one on a small model: what it prints, on one line."""
    small = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2}
    for preset in ("cpu", "small"):
        monkeypatch.setitem(models._SHAPES, preset, models._SHAPES[preset] | small)

    def run(typed, status=0):
        done = CliRunner().invoke(main, ["bench", *shlex.split(typed), f"--json={tmp_path}/out"])
        assert done.exit_code == status, done.output
        assert status or json.loads((tmp_path / "out").read_text())["bench"]
        return " ".join(done.output.split())

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "status", "shown"),
    [
        ("engine --device=cpu --rounds=1 --heads", 0, "two layers at each of 8 steps"),
        ("engine --count=h100", 0, "64 answers to 32k: 64 sequences"),
        ("training --preset=cpu --prompts=2 --rounds=1", 0, "6 pairs a prompt"),
        ("scale --gpus=2 --seconds=4", 0, "2 │ 1 │ 160 │ 100% │"),
        ("cluster --hops --posts=16", 2, "give only one of --fake-gpu, --hops and --posts"),
        ("engine --model=tiny --count=h100", 2, "--model has its own workloads"),
        ("engine --model=tiny --vllm-options=eager", 2, "give a JSON object"),
        (f"engine --model=tiny --texts={__file__}", 2, "HH-RLHF transcripts"),
        (f"{ENGINE} --only=nobody", 2, "'nobody'"),
        (f"{ENGINE} --heads", 2, "run separately"),
        (f"{ENGINE} --vllm=/no/python", 2, "/no/python: No such file or directory ["),
    ],
)
def test_a_benchmark_prints_its_table_or_why_it_cannot(bench, typed, status, shown):
    assert shown in bench(typed, status)


VLLM = """
__version__ = "0.0"
class TokensPrompt(dict): ...
class Outputs: probs = [0.5]
class Output: outputs = Outputs
class LLM:
    def __init__(self, checkpoint, **settings): print("vLLM prints a lot")
    def reset_prefix_cache(self): ...
    def classify(self, prompts, **settings): return [Output] * len(prompts)
"""


@pytest.mark.slow
def test_vllm_runs_beside_the_pipeline_in_a_python_of_its_own(bench, tmp_path, monkeypatch):
    (tmp_path / "vllm").mkdir()
    (tmp_path / "vllm/__init__.py").write_text(VLLM)
    (tmp_path / "vllm/pooling_params.py").write_text("PoolingParams = dict\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    shown = bench(f"{ENGINE} --only='one by one (' --vllm='{sys.executable}'")
    assert "the card's pipeline" in shown
    assert "vLLM 0.0, " in shown
    monkeypatch.setattr("cluster.lab.bench.checkpoint.SETTLE_S", 0)
    shown = bench(f"engine --model=tiny --rounds=1 --vllm='{sys.executable}'")
    assert shown.count("invariant / fastest vLLM") == 6


async def test_an_item_without_a_score_counts_as_an_error_and_adds_to_no_rate():
    score = Score(1.0, 5, 1, False, 0.25, 0.5, "m", "r1", "invariant")
    service = AsyncMock(return_value=[score, Overloaded("full"), Overloaded("full")])
    report = await closed_loop(service, [unrelated(5, 5, 5)] * 2, 1)
    assert (report.sequences, report.tokens, report.errors) == (2, 10, 4)


@pytest.mark.slow
def test_in_training_each_gpu_holds_its_share_and_computes_a_prompt_once(monkeypatch):
    monkeypatch.setitem(models._SHAPES["8b"], "num_hidden_layers", 1)
    unsharded = Mock(side_effect=AssertionError("whole gradients would stay on each GPU"))
    monkeypatch.setattr("torch.distributed.fsdp.FSDPModule.set_requires_gradient_sync", unsharded)
    step = {"pairs_per_step": 16, "forward_tokens": 1000}
    of_all = TrainConfig(**step, gradient_checkpointing=False)
    of_lora = TrainConfig(**step, lora=LoraSettings(base_dtype="bfloat16"))
    result = count_training(cases=[("all", of_all, 2), ("LoRA", of_lora, 2)])
    full, lora = result["rows"]
    share, weights_a_layer = full["parameters"] / 8, 218_103_808
    assert (full["forwards"], full["tokens"], full["unique_tokens"]) == (2, 2800, 2000)
    assert full["matmul_flops"] == pytest.approx(6 * weights_a_layer * 2000, rel=1e-3)
    assert full["held_bytes"] == pytest.approx(12 * share, rel=1e-3)
    assert lora["held_bytes"] == pytest.approx(2 * share + 12 * lora["parameters"] / 8, rel=1e-3)
    assert full["peak_bytes"] > max(16 * share + 2 * full["parameters"], lora["peak_bytes"])
    head, table = VIEWS[result["bench"]](result)
    assert ("not a measurement" in head, table.row_count) == (True, 2)


@pytest.mark.slow
def test_the_cards_recipe_has_the_losses_of_trl(tmp_path):
    result = training.loss_curves(tmp_path / "loss.png", n_steps=3)
    assert len(set(result["losses"]["here"])) == 3
    assert result["largest_difference"] < 1e-4
    assert (tmp_path / "loss.png").read_bytes().startswith(b"\x89PNG")
    assert "largest difference" in list(VIEWS[result["bench"]](result))[-1]


@pytest.mark.ray
def test_the_rules_benchmark_compares_the_service_with_a_process_pool():
    command = [sys.executable, "-m", "cluster", "bench", "rules", "--samples=8", "--rounds=1"]
    shown = subprocess.check_output(command, text=True)
    assert "math, service / pool: " in shown
    assert "peak memory with 80 samples" in shown


@pytest.fixture(scope="module")
def one_service():
    """With a fake GPU that takes no time. A benchmark takes over the service of an earlier one,
    unless it wants processes with an environment of its own."""
    fast = ReplicaConfig(backend="sleep", fake_gpu=FakeGpuConfig(flops_per_token=1e-9))
    start, port, clients = local_service, cluster.free_port(), []

    def kept(config, http_port, **options):
        if not clients or options["runtime_env"]:
            running.close()
            service = start(replace(config, replica=fast), http_port=port, **options)
            clients.append(running.enter_context(service))
            # The file of `--hops` goes with it; each process opens it at its first call.
            ray.get(clients[-1].score.remote(["a text"]))
        return nullcontext(clients[-1])

    with ExitStack() as running, pytest.MonkeyPatch.context() as patch:
        patch.setattr("cluster.lab.bench.service.local_service", kept)
        for module in (cluster, dialects, hops, posts):
            patch.setattr(module, "free_port", lambda: port)
        yield


@pytest.mark.ray
@pytest.mark.parametrize(
    ("typed", "shown"),
    [
        ("cluster --hops", "40 of 40 requests have every time stamp"),
        ("cluster --calls=3 --rounds=1", "engine alone"),
        ("cluster --fake-gpu=1 --seconds=0.1", "1 fake GPUs"),
        ("cluster --posts=16 --rounds=1", "OpenRLHF's loop, one sample a post"),
        ("dialects --rounds=1", "Triton, binary"),
    ],
)
def test_a_benchmark_of_a_service_prints_its_table(bench, one_service, typed, shown):
    assert shown in bench(typed)
