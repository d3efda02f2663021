"""OpenRLHF, with only the client installed, trains under `reward-cluster run`."""

from contextlib import ExitStack

from trainers.under_run import RecipeRun, installed


def test_the_manuals_ppo_recipe(tmp_path, tmp_path_factory):
    with installed(tmp_path_factory.mktemp("home")) as env, ExitStack() as stack:
        # OpenRLHF starts a Ray of its own, and has no flag for its resources.
        env["RAY_OVERRIDE_RESOURCES"] = '{"CPU": 32, "GPU": 1}'
        RecipeRun(tmp_path, stack, "openrlhf", env).start_openrlhf().finish().check()
