"""Jobs under `reward-cluster run`, which the guide's scripts launch as printed."""

import json
import os
import re
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import yaml
from support.serve_command import Program, own_environment
from support.serving import until
from trainers import reference

ROOT = Path(__file__).resolve().parents[2]
GUIDE = (ROOT / "ops/docs/clusters.md").read_text()
RUN = "~/reward-env/bin/reward-cluster run"
TINY = {"model": "tiny", "device": "cpu", "dtype": "float32", "token_budget": 2048}
MODEL = yaml.safe_load(re.search(r"(?s)```yaml\n(.*?)```", GUIDE)[1]) | {"engine": TINY}
FUNCTION = {"rewards": {"own": {"call": "my_reward:f"}}}


def script(heading):
    return re.search(rf"(?s)## {heading}\n.*?```sh\n(.*?)```", GUIDE)[1]


def share(response="Hello"):
    """Return the reward of `MODEL`, from plain Transformers."""
    logit = reference.score({"input": "user\nHi\nassistant\n", "output": response})
    return 0.02 * min(max(logit, -10), 10)


def install(home):
    """Return the variables of a user who has installed the service as the guide does."""
    (home / "reward-env").symlink_to(sys.prefix)
    env = own_environment(home, loopback=False)  # The job starts its own Ray.
    return env | {"PATH": f"{sys.prefix}/bin:{os.environ['PATH']}"}


def list_processes(folder):
    """Return the processes that run in `folder`, as all of a job's do."""
    found = psutil.process_iter(["cwd", "cmdline"])
    return [each for each in found if each.info["cwd"] == str(folder)]


class Job:
    """A folder whose `train.py` is a puppet, and whose function returns `value` plus $BONUS."""

    def __init__(self, folder, config, value=0):
        self.folder = folder
        self.control = folder.with_suffix(".control")
        for each in (folder, self.control):
            each.mkdir()
        os.mkfifo(self.control / "orders")
        (self.control / "results").touch()
        puppet = Path(__file__).with_name("puppet.py").read_text()
        (folder / "train.py").write_text(f"{puppet}\nmain({str(self.control)!r})")
        (folder / "rewards.yaml").write_text(yaml.safe_dump(config))
        (folder / "value").write_text(str(value))
        (folder / "my_reward.py").write_text(
            "import os\n"
            "def f(response): return int(open('value').read()) + int(os.getenv('BONUS', 0))"
        )

    @contextmanager
    def launched(self, line, env):
        words = ["setsid", "env", "--default-signal", "bash", "-c", f"exec {line}"]
        self.program = Program(words, env, self.folder / "job.log")
        try:
            yield self
        finally:
            self.program.kill()
            self.program.wait()

    def tell(self, expression):
        self.program.wait_for("The trainer has started.")
        with open(os.open(self.control / "orders", os.O_WRONLY | os.O_NONBLOCK), "w") as orders:
            print(expression, file=orders)

    def ask(self, expression):
        results = self.control / "results"
        results.write_text("")
        self.tell(expression)
        until(lambda: results.read_text().endswith("\n") or self.program.poll() is not None)
        return json.loads(results.read_text())

    def getenv(self, name):
        return self.ask(f"os.environ.get({name!r})")

    def wait_until_gone(self):
        until(lambda: all("fork_server" in str(p.info) for p in list_processes(self.folder)))


def find_leaks(secret, *folders):
    """Return the command lines and the files that contain `secret`."""
    leaks = [p.info for p in psutil.process_iter(["cmdline"]) if secret in str(p.info)]
    for file in (file for folder in folders for file in Path(folder).rglob("*")):
        with suppress(OSError):
            leaks += [file] * (file.is_file() and secret.encode() in file.read_bytes())
    return leaks
