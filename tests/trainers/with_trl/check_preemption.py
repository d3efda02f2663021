"""TRL's GRPO under `run`, on a host that is short of memory and then preempts the job."""

import sys
from contextlib import ExitStack, suppress

import psutil
from support.jobs import list_processes
from support.serve_command import Program, own_environment
from support.serving import until
from trainers.runs import Run
from trainers.service import VARIABLES, Service, kill_with_children
from trainers.under_run import TINY


def test_the_trainer_finishes_its_step_and_saves(tmp_path):
    env = own_environment(tmp_path) | {"PYTHONPATH": VARIABLES["PYTHONPATH"], "FORK_SERVERS": ""}
    env["RAY_memory_usage_threshold"] = "0.001"  # Ray finds the memory exhausted all the time.
    words = [sys.executable, "-m", "cluster", "run", *TINY.split(), "--"]
    words += [sys.executable, "-m", "trainers.with_trl.grpo"]
    with ExitStack() as stack:
        run = Run(Service(tmp_path, stack), "grpo", plain=True)
        run.pause_at(4)
        run.program = Program(words, env, run.folder / "trainer.log")
        stack.callback(kill_with_children, run.program)
        with run.paused(4):
            for process in list_processes(run.folder):
                with suppress(psutil.NoSuchProcess):
                    process.terminate()
        run.steps = max(run.finish().read_samples())
    assert 4 <= run.steps < 10_000
    run.check()
    until(lambda: not list_processes(run.folder))
    assert "Traceback" not in run.program.log
