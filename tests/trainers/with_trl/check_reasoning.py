"""TRL's GRPO under `run`, with a policy that is often cut off in its reasoning."""

import sys
from contextlib import ExitStack

from support.serve_command import own_environment, run
from trainers.reasoning import ReasoningRun
from trainers.service import VARIABLES


def test_cut_off_reasoning_gets_the_substitute(tmp_path):
    env = own_environment(tmp_path) | {"PYTHONPATH": VARIABLES["PYTHONPATH"], "FORK_SERVERS": ""}
    with ExitStack() as stack:
        job = ReasoningRun(tmp_path, stack, env)
        job.start(sys.executable, "-m", "trainers.with_trl.reasoning_grpo", steps=12)
        job.finish().check_substitutes()
    summary = run(["report", str(job.folder / "samples")], env).stdout
    assert "rated only the answers" in summary
    assert "log_completions" in summary
    assert "100.0%" not in summary
