"""OpenRLHF's PPO under `run`, with a policy that is often cut off in its reasoning."""

from contextlib import ExitStack

from trainers.reasoning import ReasoningRun
from trainers.under_run import installed


def test_cut_off_reasoning_gets_the_substitute(tmp_path, tmp_path_factory):
    with installed(tmp_path_factory.mktemp("home")) as env, ExitStack() as stack:
        env["RAY_OVERRIDE_RESOURCES"] = '{"CPU": 32, "GPU": 1}'
        job = ReasoningRun(tmp_path, stack, env)
        flags = ["--actor.adam.lr", "1e-4", "--data.max_len", "96"]
        job.start_openrlhf(*flags, steps=6, REWARD_CLUSTER_POLICY=str(job.folder / "policy"))
        job.finish().check_substitutes()
