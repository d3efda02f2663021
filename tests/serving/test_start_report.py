"""The start names each distinct device, plan and fallback."""

import pytest
from support.model_info import model_info

from cluster.serving.status.start_report import describe_replicas, summarize


def test_equal_replicas_share_a_line_and_a_silent_one_is_not_hidden():
    gpu = model_info(hardware="H100", execution_plan="fused layers")
    *setups, rounding = summarize("reward", [gpu, model_info(fallbacks=("No GPU",)), gpu, None])
    assert rounding.startswith("WARNING: Replicas of m round differently")
    assert setups == [
        "reward: 2 replicas on H100, in bfloat16. Plan: fused layers.",
        "reward: 1 replica on cpu, in bfloat16.",
        "WARNING: No GPU",
        "reward: 1 replica did not report a model; see `reward-cluster status`.",
    ]


@pytest.mark.ray
@pytest.mark.slow
def test_every_replica_of_an_application_is_asked(plain_app):
    assert describe_replicas(plain_app) == [f"{plain_app}: 2 replicas on fake, in bfloat16."]
    assert describe_replicas("absent") == []
