"""GDPO with `RewardManager`. It needs the older trainer, which verl 0.10 no longer has."""

from trainers.runs import GRPO, Run
from trainers.with_verl.check_grpo import COMPONENTS, service, total  # noqa: F401


def test_gdpo_trains_on_the_components_with_the_older_trainer(service):  # noqa: F811
    gdpo = ["algorithm.adv_estimator=gdpo", "+algorithm.gdpo_reward_keys=[quality,digit]"]
    run = Run(service, "gdpo").start_verl(GRPO, COMPONENTS, *gdpo, "trainer.use_v1=false")
    run.finish().check(total, validated=[0, 2])
