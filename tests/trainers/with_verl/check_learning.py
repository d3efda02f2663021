"""A policy's reward rises under verl's GRPO, but not if each step's rewards are shuffled."""

# `bash ops/test-trainers verl -s -k check_learning` trains a random two-layer policy for 14 steps
# of 32 responses of 3 tokens, with the built-in model in float32.

from statistics import mean

import pytest
from trainers.runs import GRPO, POLICY, Run
from trainers.service import serving

STEPS = 14
N_RESPONSES = 8


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("learning")) as service:
        yield service


def measure_gain(service, estimator, seed):
    """Return the mean reward of the last three steps minus that of the first three."""
    options = f"""
        algorithm.adv_estimator={estimator} data.seed={seed} {POLICY}.rollout.seed={seed}
        {POLICY}.rollout.n={N_RESPONSES} data.max_response_length=3 {POLICY}.actor.optim.lr=2e-2
        trainer.val_before_train=false trainer.test_freq=-1
    """.split()
    run = Run(service, f"{estimator}-{seed}", seed=seed)
    run.start_verl(GRPO, *options, steps=STEPS).finish().check(batch_size=4 * N_RESPONSES)
    curve = [mean(row["score"] for row in rows) for rows in run.read_samples().values()]
    first = mean(curve[:3])
    last = mean(curve[-3:])
    print(f"{run.folder.name}: the mean reward went from {first:.2f} to {last:.2f}")
    return last - first


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_the_reward_rises_only_with_the_right_rewards(service, seed):
    gain, control = (measure_gain(service, name, seed) for name in ("grpo", "shuffled_grpo"))
    assert gain > 2
    assert control < 1
