"""verl's asynchronous trainers, with a DAPO script and the guide's overrides for `verl_plus`."""

import re

import pytest
from trainers.runs import POLICY, Run
from trainers.with_verl.check_dapo import SCRIPT, read_plus_overrides, serve_readme, total

MODES = {
    "colocate_async": [],
    "separate_async": [
        "trainer.v1.separate_async.parameter_sync_step=1",
        f"{POLICY}.rollout.nnodes=1",
        f"{POLICY}.rollout.n_gpus_per_node=1",
        f"{POLICY}.rollout.checkpoint_engine.backend=ray_call",
        f"{POLICY}.rollout.checkpoint_engine.custom_backend_module=verl_rollout",
    ],
}


@pytest.mark.parametrize("mode", MODES)
def test_samples_of_older_weights_get_verls_own_reward_plus_the_models_share(mode, tmp_path):
    added = read_plus_overrides()
    settings = [f"trainer.v1.trainer_mode={mode}", *MODES[mode]]
    with serve_readme(tmp_path, n_gpus=2) as service:
        run = Run(service, mode).start_verl(SCRIPT, *added, *settings, steps=4).finish()
    run.check(total, validated=[0, 2, 4])
    staleness = re.findall(r"staleness/max:(?:np\.\w+\()?([\d.]+)", run.program.log)
    assert max(map(float, staleness)) > 0
