"""Fixtures for the manual's recipes that call `hook_service`: a model and rules, over HTTP.

PYTEST_DONT_REWRITE, because test modules import this before they name it as a plugin.
"""

import pytest
from trainers.service import serving
from transformers import AutoTokenizer

from cluster.integrations.service import hook_service

MODEL_WEIGHT = 0.02
REWARDS = {
    "quality": {"model": True, "weight": MODEL_WEIGHT, "media": "ignore"},
    "correct": {"rule": {"math": {}}},
}
PATIENCE_IN_OUTAGE_S = 3


@pytest.fixture(scope="module")
def policy(hub_model):
    return AutoTokenizer.from_pretrained(hub_model("HuggingFaceTB/SmolLM2-135M-Instruct"))


@pytest.fixture(scope="module")
def service(request, policy, tmp_path_factory):
    """Yield a service with the test module's `REWARDS`, which the hooks find by its URL."""
    changes = {"args.rewards": request.module.REWARDS}
    with (
        serving(tmp_path_factory.mktemp("service"), changes) as service,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("REWARD_CLUSTER_URL", service.url)
        patch.setenv("REWARD_CLUSTER_POLICY", policy.name_or_path)
        yield service


@pytest.fixture
def outage(service, monkeypatch):
    """Stop the module's service, and shorten the hooks' patience."""
    monkeypatch.setenv("REWARD_CLUSTER_PATIENCE_S", str(PATIENCE_IN_OUTAGE_S))
    hook_service.cache_clear()
    service.stop()
