"""The rollout worker of TRL's AsyncGRPOTrainer gets the right rewards from a job's service."""

import json
import sys
from pathlib import Path

import pytest
import yaml
from support.serve_command import COMMAND, TEST_TIMEOUT_S, Program, own_environment
from trainers import reasoning, reference, toy
from trainers.service import kill_with_children

WORKER = Path(__file__).with_name("trl_async_worker.py")
IF_FAILED = -10.0
CONFIG = {
    "engine": {"model": "tiny", "device": "cpu", "dtype": "float32", "answer_only": True},
    "rewards": {"quality": {"model": True, "weight": 0.5, "if_failed": IF_FAILED}},
}


def compute_quality(chat):
    """Return plain Transformers' reward for the answer alone."""
    prompt, response = chat
    _, closed, answer = response["content"].partition("</think>")
    return reference.score_chat([prompt, response | {"content": answer}]) if closed else IF_FAILED


@pytest.mark.ray
@pytest.mark.slow
def test_each_function_scores_answers_in_the_rollout_process(tmp_path, request):
    toy.save_policy(tmp_path / "policy", template=reasoning.TEMPLATE)
    (tmp_path / "rewards.yaml").write_text(yaml.safe_dump(CONFIG))
    env = own_environment(tmp_path) | {"REWARD_CLUSTER_POLICY": str(tmp_path / "policy")}
    words = [*COMMAND, "run", "rewards.yaml", "--", sys.executable, str(WORKER)]
    job = Program(words, env | {"FORK_SERVERS": ""}, tmp_path / "log")
    request.addfinalizer(lambda: kill_with_children(job))
    assert job.wait(TEST_TIMEOUT_S) == 0, job.log

    samples = json.loads((tmp_path / "scored.json").read_text())
    qualities = [compute_quality(each["chat"]) for each in samples]
    assert 0 < qualities.count(IF_FAILED) < len(samples) / 2
    # TRL adds four functions for the total, which has a weight of 0.5, and one for the component.
    expected = [4 * 0.5 * quality + quality for quality in qualities]
    found = [each["metrics"]["reward_trained"] for each in samples]
    assert found == pytest.approx(expected, abs=1e-3)
    names = {key.split("/")[1] for key in samples[0]["metrics"] if key.startswith("rewards/")}
    assert names == {"reward_cluster", "reward_cluster_async", "quality"}
