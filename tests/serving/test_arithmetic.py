"""Replicas of the same weights give the same bits, or the service says that they do not."""

from contextlib import closing
from dataclasses import replace

import pytest
from support.model_info import model_info
from support.scoring import unrelated
from support.serving import TEST_TIMEOUT_S, client_of, deployed, until

from cluster import RewardService
from cluster.config import ClusterConfig, EngineConfig
from cluster.doctor.check import Check
from cluster.doctor.service import snapshot_checks, url_checks
from cluster.engine.engine import Engine
from cluster.serving.arithmetic import list_rounding_warnings
from cluster.serving.protocol import Source
from cluster.serving.status.problems import render_head
from cluster.serving.status.start_report import describe_replicas
from cluster.serving.status.status import snapshot

APP = "mixed"
PLAN = "fused triton layers, tree attention, prefix sharing"
SLOWER_PLAN = "fused triton layers, varlen attention, prefix sharing"
GPU = model_info(hardware="H100", execution_plan=PLAN)
CPU = model_info(hardware="cpu AVX2, 4 threads")
STARVED = replace(GPU, execution_plan=SLOWER_PLAN, fallbacks=("too little memory",))
ADAPTED = replace(GPU, adapters={"kind": "a1"}, adapter_plans={"kind": PLAN})
HEADLESS = replace(ADAPTED, headless=True)

DIFFERENT = {
    "a fallback": (
        GPU,
        STARVED,
        ["2 with tree attention; 1 with varlen attention.", '"too little memory". Free'],
    ),
    "devices": (GPU, replace(GPU, hardware="L4"), ["2 with H100; 1 with L4.", "accelerator_type"]),
    "threads": (
        CPU,
        replace(CPU, hardware="cpu AVX2, 8 threads"),
        ["2 with 4 threads; 1 with 8 threads.", "OMP_NUM_THREADS"],
    ),
    "an extra kernel": (
        CPU,
        replace(CPU, hardware=f"{CPU.hardware}, native matmul"),
        ["2 without native matmul; 1 with native matmul."],
    ),
    "dtypes": (GPU, replace(GPU, compute_dtype="float32"), ["1 with float32.", "settings"]),
    "forward passes": (GPU, replace(GPU, forward="alone"), ["1 with alone forward"]),
    "only an adapter": (
        ADAPTED,
        replace(ADAPTED, adapter_plans={"kind": SLOWER_PLAN}),
        ["Replicas of m:kind round"],
    ),
    "a base and its adapter": (ADAPTED, replace(ADAPTED, hardware="L4"), ["of m, m:kind round"]),
}


@pytest.mark.parametrize(("usual", "odd", "parts"), DIFFERENT.values(), ids=DIFFERENT)
def test_one_warning_names_the_difference_and_its_remedy(usual, odd, parts):
    [warning] = list_rounding_warnings([usual, odd, usual])
    assert [part for part in parts if part not in warning] == [], warning

    adapter = next(iter(odd.adapters), "")
    assert Source.of(usual, adapter) != Source.of(odd, adapter), "they share no cached result"


HARMLESS = {
    "device indices": (replace(GPU, device="cuda:0"), replace(GPU, device="cuda:1")),
    "CUDA graphs": (GPU, replace(GPU, execution_plan=f"{PLAN}, CUDA graphs up to 512 tokens")),
    "a fallback outside the plan": (GPU, replace(GPU, fallbacks=("no CUDA graphs",))),
    "fast numerics": (replace(GPU, numerics="fast"), replace(STARVED, numerics="fast")),
    "an update of the weights": (GPU, replace(STARVED, revision="r2")),
    "an update of the model": (GPU, replace(STARVED, model="other")),
    "an update of the numerics": (GPU, replace(STARVED, numerics="reference")),
    "a new adapter": (GPU, ADAPTED),
    "a base that never runs": (HEADLESS, replace(HEADLESS, execution_plan=SLOWER_PLAN)),
}


@pytest.mark.parametrize("replicas", HARMLESS.values(), ids=HARMLESS)
def test_other_differences_get_no_warning(replicas):
    assert list_rounding_warnings(replicas) == []


@pytest.mark.ray
@pytest.mark.slow
def test_a_service_with_two_plans_scores_and_says_so(
    ray_cluster, random_checkpoint, http_port, tmp_path
):
    def load(config):
        """Give the first replica the usual attention, and the second one the last fallback."""
        try:
            (tmp_path / "first").mkdir()
        except FileExistsError:
            config = replace(config, attention="eager")
        return Engine.load(config)

    def score(lengths):
        ids = [sample.input_ids for sample in unrelated(*lengths)]
        service.score(ids, deadline_s=TEST_TIMEOUT_S, strict=True)

    def count_log_warnings():
        logs = [path.read_text() for path in (tmp_path / "logs").glob("*Batcher*.log")]
        return "".join(logs).count("so their last bits may differ")

    settings = {"device": "cpu", "dtype": "float32", "max_tokens": 128, "token_budget": 256}
    config = ClusterConfig(engine=EngineConfig(model=str(random_checkpoint), **settings))
    options = {"route_prefix": f"/{APP}", "logging_config": {"logs_dir": str(tmp_path / "logs")}}
    with (
        deployed(config, APP, {"num_replicas": 2}, load, **options),
        client_of(APP) as actor,
        closing(RewardService(APP, client=actor)) as service,
    ):
        score(range(10, 70))
        until(count_log_warnings)
        score(range(70, 120))
        assert count_log_warnings() == 1

        now = snapshot(APP, TEST_TIMEOUT_S)
        [warning] = now.rounding_warnings
        assert "1 with eager attention" in warning
        assert f"WARNING: {warning}" in map(str, render_head(now))
        assert f"WARNING: {warning}" in describe_replicas(APP)

        url = f"http://127.0.0.1:{http_port}/{APP}"
        for checks in (snapshot_checks(now), url_checks(url, None)):
            assert Check("rounding", "note", warning) in checks
