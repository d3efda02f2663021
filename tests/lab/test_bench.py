"""Every benchmark runs to its table, as its user types it; an option that cannot work says so."""

import asyncio
import json
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest
import ray
from click.testing import CliRunner

from cluster.cli import main
from cluster.config import FakeGpuConfig, ReplicaConfig
from cluster.errors import Overloaded
from cluster.lab.bench import cluster, dialects, hops, models, posts, workloads
from cluster.lab.bench.cluster import closed_loop
from cluster.serving.deployment.local_cluster import free_port, local_service
from cluster.types import Score


def as_typed(value):
    return " ".join(value) if isinstance(value, list) else ""


def bench(*arguments):
    return CliRunner().invoke(main, ["bench", *map(str, arguments)])


@pytest.fixture(autouse=True)
def small_model(monkeypatch):
    small = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2}
    for preset in ("cpu", "small"):
        monkeypatch.setitem(models._SHAPES, preset, models._SHAPES[preset] | small)


FAST = ReplicaConfig(
    backend="sleep", fake_gpu=FakeGpuConfig(launch_s=0.0, flops_per_token=1e-9, flops=1.0)
)


class KeptService:
    """`local_service` for several benchmarks, with a fake GPU that takes no time: each takes over
    the service that an earlier one has started, unless it wants processes with an environment of
    its own."""

    def __init__(self):
        self.port = free_port()
        self.running = ExitStack()
        self._client = None

    @contextmanager
    def __call__(self, config, *, runtime_env=None, http_port=None, **options):
        if self._client is None or runtime_env is not None:
            self.running.close()
            service = local_service(
                replace(config, replica=FAST),
                runtime_env=runtime_env,
                http_port=self.port,
                **options,
            )
            self._client = self.running.enter_context(service)
            # The file of `--hops` goes with it; each process opens it at its first call.
            ray.get(self._client.score.remote(["a text"]))
        yield self._client


@pytest.fixture(scope="module")
def kept_service():
    kept = KeptService()
    with kept.running:
        yield kept


@pytest.fixture
def _one_service(kept_service, monkeypatch):
    monkeypatch.setattr(cluster, "local_service", kept_service)
    for module in (cluster, dialects, hops, posts):
        monkeypatch.setattr(module, "free_port", lambda: kept_service.port)


ENGINE = ("engine", "--device=cpu", "--workload=grouped", "--rounds=1", "--box=0.01")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        ([*ENGINE, "--only=one by one ("], "the card's pipeline"),
        (["engine", "--device=cpu", "--rounds=1", "--heads"], "two layers at each of 8 steps"),
        (["engine", "--count=h100"], "64 answers to 32k: 64 sequences"),
        (["training", "--preset=cpu", "--prompts=2", "--rounds=1"], "6 pairs a prompt"),
        (["scale", "--gpus=2", "--seconds=4"], "2 │ 1 │ 160 │ 100% │"),
    ],
    ids=as_typed,
)
def test_a_benchmark_prints_its_table_and_writes_its_figures(tmp_path, arguments, shown):
    done = bench(*arguments, "--json", tmp_path / "figures.json")
    assert done.exit_code == 0, done.output
    assert shown in " ".join(done.output.split())
    assert json.loads((tmp_path / "figures.json").read_text())["bench"]


@pytest.mark.ray
@pytest.mark.usefixtures("_one_service")
@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        (["cluster", "--hops"], "40 of 40 requests have every time stamp"),
        (["cluster", "--calls=3", "--rounds=1"], "engine alone"),
        (["cluster", "--fake-gpu=1", "--seconds=0.1"], "1 fake GPUs"),
        (["cluster", "--posts=16", "--rounds=1"], "OpenRLHF's loop, one sample a post"),
        (["dialects", "--rounds=1"], "Triton, binary"),
    ],
    ids=as_typed,
)
def test_so_does_one_of_a_service(tmp_path, arguments, shown):
    test_a_benchmark_prints_its_table_and_writes_its_figures(tmp_path, arguments, shown)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["cluster", "--hops", "--posts=16"], "give only one of --fake-gpu, --hops and --posts"),
        ([*ENGINE, "--only=nobody"], "'nobody'"),
        ([*ENGINE, "--heads"], "measure these alone"),
        ([*ENGINE, "--vllm=/no/python"], "/no/python: No such file or directory ["),
    ],
)
def test_an_option_that_cannot_work_is_refused_with_the_cause(arguments, said):
    done = bench(*arguments)
    assert done.exit_code == 2
    assert said in done.output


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
def test_vllm_runs_in_a_python_of_its_own(tmp_path, monkeypatch):
    package = tmp_path / "vllm"
    package.mkdir()
    (package / "__init__.py").write_text(VLLM)
    (package / "pooling_params.py").write_text("PoolingParams = dict\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    done = bench(*ENGINE, "--only=one by one (", "--vllm", sys.executable)
    assert done.exit_code == 0, done.output
    assert "vLLM 0.0, prefix cache" in done.output


def test_an_item_without_a_score_counts_as_an_error_and_adds_to_no_rate():
    async def first_only(encodings):
        score = Score(1.0, 5, 1, False, 0.25, 0.5, "m", "r1", "invariant")
        return [score, *(Overloaded("full") for _ in encodings[1:])]

    calls = [workloads.uniform(100, 3, 5, seed) for seed in range(2)]
    report = asyncio.run(closed_loop(first_only, calls, under_way=1))
    assert (report.sequences, report.tokens, report.errors) == (2, 10, 4)
