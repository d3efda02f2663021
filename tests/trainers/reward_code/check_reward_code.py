"""Each trainer's own reward code gets the rewards of plain Transformers. See `CASES`.

`ops/test-trainers` sets `TRAINERS`. The commands in ops/model_check also set the models.
"""

import json
import os
from unittest.mock import patch

import pytest
from trainers.reward_code.calls import Chat
from trainers.reward_code.cases import CASES
from trainers.reward_code.expected import score_plainly
from trainers.runs import TIMEOUT_S, TRAINER_PYTHON
from trainers.service import serving

MODEL = os.environ.get("TRAINERS_MODEL", "tiny")
SELECTED = [case for case in CASES if case[0] in os.environ["TRAINERS"].split()]


@pytest.fixture(scope="module")
def policy(hub_model):
    return os.environ.get("TRAINERS_POLICY") or hub_model("HuggingFaceTB/SmolLM2-135M-Instruct")


@pytest.fixture(scope="module")
def service(policy, tmp_path_factory):
    changes = {"Replica.user_config": {"model": MODEL}}
    if not os.environ.get("TRAINERS_HIDE_POLICY"):
        changes["args.engine.policy"] = policy
    # The service and the trainers download the models that a user names.
    is_named = "TRAINERS_POLICY" in os.environ
    offline = os.environ["USER_HF_HUB_OFFLINE"] if is_named else "1"
    with (
        patch.dict(os.environ, HF_HUB_OFFLINE=offline),
        serving(tmp_path_factory.mktemp("service"), changes) as service,
    ):
        yield service


@pytest.mark.parametrize(("trainer", "kind"), SELECTED)
def test_rewards(trainer, kind, policy, service, tmp_path):
    words = [TRAINER_PYTHON, "-m", "trainers.reward_code.cases", trainer, kind, policy]
    program = service.spawn(words, tmp_path / "trainer.log", REWARD_CLUSTER_URL=service.url)
    assert program.wait(TIMEOUT_S) == 0, program.log[-6000:]
    results = json.loads((tmp_path / "rewards.json").read_text())
    assert results
    for name, chats, failed, rewards in results:
        expected = score_plainly(MODEL, [Chat(*chat) for chat in chats]) + failed
        assert rewards == pytest.approx(expected, abs=1e-4), name
        gap = max(abs(a - b) for a, b in zip(rewards, expected, strict=True))
        print(f"{trainer}, {kind}, {name}: {len(rewards)} rewards agree within {gap:.1e}")
