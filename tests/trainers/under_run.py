"""Trainers that have only the client installed, and start the service with `reward-cluster run`."""

import os
import re
import shlex
import sysconfig
from contextlib import contextmanager
from tempfile import TemporaryDirectory

from support import client_only
from support.serve_command import Program, own_environment, run
from trainers.runs import RECIPES, Run
from trainers.service import REPOSITORY, VARIABLES, Service, kill_with_children

GUIDE = (REPOSITORY / "ops/docs/trainers.md").read_text()
TINY = "tiny --engine.device cpu --engine.dtype float32 --engine.token-budget 2048"


@contextmanager
def installed(home):
    """Yield the variables of a user with the trainer's environment and `~/reward-env`."""
    (home / "reward-env").symlink_to(REPOSITORY / ".venv")
    python = client_only.create(home / "trainer")
    [packages] = home.glob("trainer/lib/python*/site-packages")
    others = home / "others"
    others.mkdir()
    for part in REPOSITORY.glob(".venv/lib/*/site-packages/*"):
        if not re.match("_?(.*reward_cluster|kernels|triton|trl)", part.name):
            (others / part.name).symlink_to(part)
    pins = sysconfig.get_path("purelib")
    (packages / "pins.pth").write_text(f"import sys; sys.path.insert(0, {pins!r})\n{others}")
    env = own_environment(home) | VARIABLES | {"PATH": f"{python.parent}:{os.environ['PATH']}"}
    env["PYTHONPATH"] = env["PYTHONPATH"].removesuffix(f":{REPOSITORY}")
    env |= {"RAY_AUTH_MODE": "disabled"}
    assert "needs the whole" in run(["-Pm", "cluster", "serve"], env, program=[python]).stderr
    # `run` kills what its service has started, a few seconds after it returns. That must not
    # include the fork server of `.venv`, in which the next command is running by then.
    run(["-c", "'wait for the server'"], env, program=[REPOSITORY / ".venv/bin/python"])
    with TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as scratch:
        yield env | {"RAY_TMPDIR": scratch, "PATH": f"{env['PATH']}:{REPOSITORY}/.venv/bin"}


class RecipeRun(Run):
    """A run that the trainer's line under "Recipes" in the manual launches, with a tiny model."""

    def __init__(self, folder, stack, trainer, env):
        super().__init__(Service(folder, stack), trainer)
        self.trainer = trainer
        self.env = env

    def _start(self, words, steps, variables):
        block = re.search(r"(?s)## Recipes\n.*?```sh\n(.*?)```", GUIDE)[1]
        [function] = re.findall(r"(?m)^with_rewards\(\).*", block)
        [line] = re.findall(rf"(?m)^with_rewards .*{self.trainer}.*", block)
        # The manual's line replaces the program in `words`. OpenRLHF runs a copy of its recipe,
        # without the flags that need CUDA.
        recipes, flags = (RECIPES, words[3:]) if self.trainer == "verl" else (".", words[2:])
        function = re.sub(r"sfairXC/\S+", TINY, function)
        script = f"R={recipes}\n{function}\n{line} {shlex.join(flags)}"
        variables.pop("RAY_FORK_IMPORTS", None)
        self.steps = steps
        log = self.folder / "trainer.log"
        self.program = Program(["bash", "-c", script], self.env | variables, log)
        self.service.stack.callback(kill_with_children, self.program)
        return self
