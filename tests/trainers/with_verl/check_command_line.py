"""Our entry points compose the config that `verl.trainer.main_ppo` does. Nothing trains."""

import runpy
import sys

import pytest
from trainers.runs import RECIPES, SLEEPING, TURNS

MEGATRON = "--config-name=ppo_megatron_trainer.yaml"


@pytest.mark.parametrize(
    "arguments",
    [
        "trainer.nnodes=4",
        f"--config-path=config {MEGATRON} trainer.nnodes=4",
        f"--config-path ./config {MEGATRON}",
        "-cp ../trainer/config/ -cn ppo_trainer",
        "--config-p config",
        "--config-path pkg://verl.trainer.config",
        f"--config-path {RECIPES} --config-name verl_ppo",
        f"--config-dir {RECIPES} --config-name verl_ppo",
    ],
)
def test_the_config_and_hydras_own_settings_are_the_same(arguments, monkeypatch, capsys):
    def compose(module):
        monkeypatch.setattr(sys, "argv", [module, "--cfg=all", *arguments.split()])
        runpy.run_module(module, run_name="__main__")
        return capsys.readouterr().out.partition("hydra:\n")[2]

    expected = compose("verl.trainer.main_ppo")
    assert "actor_rollout_ref:" in expected
    assert compose(TURNS) == expected
    assert compose(SLEEPING) == expected
