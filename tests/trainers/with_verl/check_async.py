"""verl's asynchronous trainer, with a DAPO script and the guide's overrides for `verl_plus`."""

import re

from trainers.runs import Run
from trainers.under_run import GUIDE
from trainers.with_verl.check_dapo import SCRIPT, service, total  # noqa: F401


def test_samples_of_older_weights_get_verls_own_reward_plus_the_models_share(service):  # noqa: F811
    added = re.findall(r"(?m)^ +(\+?reward\.\S+=\S+)", GUIDE)
    run = Run(service, "async")
    run.start_verl(SCRIPT, *added, "trainer.v1.trainer_mode=colocate_async", steps=4).finish()
    run.check(total, validated=[0, 2, 4])
    staleness = re.findall(r"staleness/max:(?:np\.\w+\()?([\d.]+)", run.program.log)
    assert max(map(float, staleness)) > 0
