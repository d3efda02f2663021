"""`reward-cluster bench`: every benchmark runs from the command line and prints its table."""

import gc
import json
import shlex
import subprocess
import sys
import warnings
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from statistics import median
from unittest.mock import AsyncMock, Mock

import pytest
import ray
from click.testing import CliRunner
from support.scoring import unrelated
from support.seeing import VALUE_HEAD, save_seeing_model, separate_value_head

from cluster import Score
from cluster.cli import main
from cluster.cli.bench_tables import VIEWS
from cluster.config import FakeGpuConfig, ReplicaConfig
from cluster.errors import Overloaded
from cluster.lab.bench import cluster, dialects, hops, models, posts, shapes, training
from cluster.lab.bench.load import closed_loop
from cluster.lab.bench.training_count import count_training
from cluster.launch.serve.local_cluster import local_service
from cluster.rlhf.config import LoraSettings, TrainConfig

SHAPE_ARGUMENTS = "engine --device=cpu --rounds=1 --layers=2 --responses=2"
ENGINE_ARGUMENTS = "engine --device=cpu --workload=grouped --rounds=1 --box=0.01"


def check_figures(report):
    """Check that a report's derived figures follow from its measurements."""
    if report["bench"] == "heads":
        base, other, *_ = report["rows"]
        assert base["tokens_per_s"] == pytest.approx(report["tokens"] / base["seconds"][0])
        assert other["ratio"] == pytest.approx(base["seconds"][0] / other["seconds"][0])
    elif report["bench"] == "family":
        for row in report["workloads"].values():
            assert row["comparisons"]
            for pair in row["comparisons"]:
                rates = zip(
                    row["rounds"][pair["subject"]], row["rounds"][pair["baseline"]], strict=True
                )
                assert pair["ratio"] == pytest.approx(median(a / b for a, b in rates))
    elif report["bench"] == "images":
        [ours], [baseline] = report["rounds"].values()
        assert report["ratio"] == pytest.approx(ours / baseline)
        assert report["largest_difference"] < 1e-4
    elif report["bench"] == "count":
        for row in report["rows"]:
            assert row["tokens_per_s"] == pytest.approx(row["tokens"] / row["seconds"])
            assert row["tokens"] >= row["unique_tokens"] > 0
    elif report["bench"] == "training":
        for row in report["rows"]:
            assert row["ratio"] == pytest.approx(row["rates"]["here"][0] / row["rates"]["trl"][0])
    elif report["bench"] == "scale":
        assert report["rows"][0]["sequences_per_s"] == pytest.approx(160, rel=0.01)


@pytest.fixture
def bench(tmp_path, monkeypatch):
    """Return a function that runs a benchmark on a small model and returns its output.

    Whitespace in the output is collapsed, so that assertions do not depend on line wrapping.
    """
    small = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2}
    for preset in ("cpu", "small"):
        monkeypatch.setitem(models._SHAPES, preset, models._SHAPES[preset] | small)
    for name, shape in shapes.SHAPES.items():
        monkeypatch.setitem(
            shapes.SHAPES, name, shape | {"hidden_size": 64, "intermediate_size": 128}
        )
    monkeypatch.setattr("cluster.lab.bench.checkpoint.COOLDOWN_S", 0)

    def run(arguments, status=0):
        result = CliRunner().invoke(
            main, ["bench", *shlex.split(arguments), f"--json={tmp_path}/out"]
        )
        assert result.exit_code == status, result.output
        if not status:
            report = json.loads((tmp_path / "out").read_text())
            assert report["bench"]
            check_figures(report)
        return " ".join(result.output.split())

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "status", "expected"),
    [
        ("engine --device=cpu --rounds=1 --heads", 0, "two layers at each of 8 steps"),
        ("training --preset=cpu --prompts=2 --rounds=1", 0, "6 pairs per prompt"),
        ("scale --gpus=2 --seconds=4", 0, "2 │ 1 │ 160 │ 100% │"),
        ("cluster --hops --posts=16", 2, "--fake-gpu, --hops and --posts are mutually exclusive"),
        ("engine --model=tiny --preset=cpu", 2, "--model runs a fixed set of workloads"),
        ("engine --model=tiny --vllm-options=eager", 2, "must be a JSON object"),
        (f"engine --model=tiny --texts={__file__}", 2, "HH-RLHF transcripts"),
        (f"{SHAPE_ARGUMENTS} --shape=qwen3-0.6b --lora=4", 0, "adapter / engine"),
        ("engine --shape=gemma3-1b --layers=27", 2, "gemma3-1b has 26 layers"),
        ("engine --shape=gemma3-1b --workload=streaming", 2, "only the workloads grouped,"),
        ("engine --workload=turns", 2, "turns requires --shape"),
        (f"{SHAPE_ARGUMENTS} --shape=qwen3-0.6b --workload=one-chat", 0, "ms per call"),
        ("engine --shape=gemma3-1b --model=tiny", 2, "--shape cannot be combined"),
        ("engine --lora=16", 2, "require --shape"),
        (f"{ENGINE_ARGUMENTS} --only=nobody", 2, "'nobody'"),
        (f"{ENGINE_ARGUMENTS} --heads", 2, "--heads and --adapters cannot be combined"),
        (f"{ENGINE_ARGUMENTS} --vllm=/no/python", 2, "/no/python: No such file or directory ["),
    ],
)
def test_a_benchmark_prints_its_table_or_a_usage_error(bench, arguments, status, expected):
    assert expected in bench(arguments, status)


@pytest.mark.slow
@pytest.mark.parametrize("shape", shapes.SHAPES)
def test_each_published_shape_is_packed(bench, tmp_path, shape):
    output = bench(f"{SHAPE_ARGUMENTS} --shape={shape} --workload=grouped --layers=4")
    assert "engine / eager attention" in output
    assert "Self-checks: " in output
    plans = json.loads((tmp_path / "out").read_text())["candidates"]
    assert all("prefix sharing" in plan for plan in plans.values())


@pytest.mark.slow
def test_the_image_benchmark_compares_equal_verdicts(bench, tmp_path):
    model = separate_value_head(save_seeing_model(tmp_path / "model", "idefics3"))
    (model / VALUE_HEAD).unlink()
    assert "engine / Transformers" in bench(f"images --model={model} --device=cpu --rounds=1")


FAKE_VLLM = """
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
def test_vllm_runs_as_a_baseline_in_a_separate_interpreter(bench, tmp_path, monkeypatch):
    (tmp_path / "vllm").mkdir()
    (tmp_path / "vllm/__init__.py").write_text(FAKE_VLLM)
    (tmp_path / "vllm/pooling_params.py").write_text("PoolingParams = dict\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    output = bench(f"{ENGINE_ARGUMENTS} --only='one by one (' --vllm='{sys.executable}'")
    assert "one by one (the card's pipeline)" in output
    assert "vLLM 0.0, " in output
    output = bench(f"engine --model=tiny --rounds=1 --vllm='{sys.executable}'")
    assert output.count("invariant / fastest vLLM") == 6
    output = bench(f"{SHAPE_ARGUMENTS} --shape=qwen3-0.6b --vllm='{sys.executable}'")
    assert output.count("engine / vLLM") == 2


async def test_a_failed_item_counts_as_an_error_and_not_as_throughput():
    score = Score(
        reward=1.0,
        n_tokens=5,
        n_bos=1,
        truncated=False,
        queue_s=0.25,
        forward_s=0.5,
        model="m",
        revision="r1",
        numerics="invariant",
    )
    service = AsyncMock(return_value=[score, Overloaded("full"), Overloaded("full")])

    report = await closed_loop(service, [unrelated(5, 5, 5)] * 2, 1)

    assert report.sequences == 2
    assert report.tokens == 10
    assert report.errors == 4


@pytest.mark.slow
def test_training_counts_reflect_sharding_and_prefix_sharing(monkeypatch):
    monkeypatch.setitem(models._SHAPES["8b"], "num_hidden_layers", 1)
    unsharded = Mock(side_effect=AssertionError("whole gradients would stay on each GPU"))
    monkeypatch.setattr("torch.distributed.fsdp.FSDPModule.set_requires_gradient_sync", unsharded)
    step = {"pairs_per_step": 16, "forward_tokens": 1000}
    full_config = TrainConfig(**step, gradient_checkpointing=False)
    lora_config = TrainConfig(**step, lora=LoraSettings(base_dtype="bfloat16"))

    result = count_training(cases=[("all", full_config, 2), ("LoRA", lora_config, 2)])

    full, lora = result["rows"]
    share = full["parameters"] / 8
    weights_per_layer = 218_103_808
    assert full["forwards"] == 2
    assert full["tokens"] == 2800
    assert full["unique_tokens"] == 2000
    assert full["matmul_flops"] == pytest.approx(6 * weights_per_layer * 2000, rel=1e-3)
    assert full["held_bytes"] == pytest.approx(12 * share, rel=1e-3)
    assert lora["held_bytes"] == pytest.approx(2 * share + 12 * lora["parameters"] / 8, rel=1e-3)
    assert full["peak_bytes"] > max(16 * share + 2 * full["parameters"], lora["peak_bytes"])

    head, table = VIEWS[result["bench"]](result)
    assert "not a measurement" in head
    assert table.row_count == 2


@pytest.mark.slow
def test_the_default_recipe_has_the_same_losses_as_trl(tmp_path):
    result = training.loss_curves(tmp_path / "loss.png", n_steps=3)
    assert len(set(result["losses"]["here"])) == 3
    assert result["largest_difference"] < 1e-4
    assert (tmp_path / "loss.png").read_bytes().startswith(b"\x89PNG")
    assert "largest difference" in list(VIEWS[result["bench"]](result))[-1]


@pytest.mark.ray
def test_the_rules_benchmark_compares_the_service_with_a_process_pool():
    command = [sys.executable, "-m", "cluster", "bench", "rules", "--samples=8", "--rounds=1"]
    output = subprocess.check_output(command, text=True)
    assert "`math` rule, service / process pool: " in output
    assert "Peak memory with 80 samples" in output
    assert "times the ideal 2 s" in output


@pytest.fixture(scope="module")
def one_service():
    """Make the benchmarks share one service, whose fake GPU takes no time.

    The service is restarted only for a benchmark that requires its own runtime environment.
    """
    fast = ReplicaConfig(backend="sleep", fake_gpu=FakeGpuConfig(flops_per_token=1e-9))
    start = local_service
    port = cluster.free_port()
    clients = []

    def reuse_service(config, http_port, **options):
        if not clients or options["runtime_env"]:
            running.close()
            service = start(replace(config, replica=fast), http_port=port, **options)
            clients.append(running.enter_context(service))
            # Have each process open the trace file of `--hops` now, before it is deleted.
            ray.get(clients[-1].score.remote(["a text"]))
        return nullcontext(clients[-1])

    with ExitStack() as running, pytest.MonkeyPatch.context() as patch:
        patch.setattr("cluster.lab.bench.service.local_service", reuse_service)
        for module in (cluster, dialects, hops, posts):
            patch.setattr(module, "free_port", lambda: port)
        yield


@pytest.mark.ray
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("cluster --hops", "40 of 40 requests have a complete trace"),
        ("cluster --calls=3 --rounds=1", "engine alone"),
        ("cluster --fake-gpu=1 --seconds=0.1", "1 fake GPUs"),
        ("cluster --posts=16 --rounds=1", "OpenRLHF's loop, one sample a post"),
        ("dialects --rounds=1", "Triton, binary"),
    ],
)
def test_a_benchmark_of_a_service_prints_its_table(
    bench, one_service, own_garbage, arguments, expected
):
    warnings.filterwarnings("error", "unclosed <socket")  # A marker would cover the fixtures too.
    assert expected in bench(arguments)
    gc.collect()  # An unclosed connection fails this test with a ResourceWarning.
