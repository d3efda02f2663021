"""The output and exit status of `reward-cluster verify`."""

import pytest
from click.testing import CliRunner

from cluster.cli import main
from cluster.engine.verify.reference import NotScored, PipelineReward, TransformersReference


def test_agreement_is_printed_chat_by_chat_with_status_0(random_checkpoint):
    arguments = ["verify", "--model", str(random_checkpoint), "--numerics", "reference"]
    done = CliRunner().invoke(main, [*arguments, "--device", "cpu"])
    assert done.exit_code == 0, done.output
    assert "many turns" in done.stdout
    assert "largest difference 0 = 0 ulp, allowed 0 ulp" in done.stdout
    assert done.stdout.endswith("PASSED\n")


@pytest.mark.thorough
def test_disagreement_is_status_1(random_checkpoint, monkeypatch):
    original_reward = TransformersReference.reward

    def shifted_reward(self, chat):
        result = original_reward(self, chat)
        if isinstance(result, NotScored):
            return result
        return PipelineReward(result.reward + 1.0, result.input_ids)

    monkeypatch.setattr(TransformersReference, "reward", shifted_reward)
    done = CliRunner().invoke(main, ["verify", "--model", str(random_checkpoint)])
    assert done.exit_code == 1
    assert done.stdout.endswith("FAILED\n")
