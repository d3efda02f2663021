"""TRL's online DPO, with the documented reward function."""

from trainers.history import check_steps
from trainers.runs import Run
from trainers.service import serving

STEPS = 4


def test_each_sample_gets_its_reward_and_step(tmp_path):
    with serving(tmp_path) as service:
        run = Run(service, "dpo", plain=True)
        run.start_over_http("-m", "trainers.with_trl.online_dpo", STEPS, steps=STEPS).finish()
        run.check()
        check_steps(run)
