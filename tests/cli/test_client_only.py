"""A trainer that has only the client, beside a service in another environment."""

import json
import re
import subprocess
import sys
from importlib.metadata import version

import pytest
from support import client_only
from support.serve_command import TEST_TIMEOUT_S, own_environment, ray_node, run, started
from trainers import reference

from cluster.checkpoint.model_files import locate
from cluster.cli import CLIENT_COMMANDS
from cluster.launch.serve.local_cluster import free_port

SERVE = ["serve", "tiny", "--device=cpu", "--dtype=float32"]
ROW = {"prompt": "What is 7 + 5?", "responses": ["12"]}
PAIR = {"prompt": "What is 7 + 5?", "chosen": "12", "rejected": "Bananas."}
TRAINER = """
import ray
from cluster.errors import NotReady
from cluster.integrations import discovery
from cluster.integrations.trl import reward_cluster

@ray.remote(num_cpus=0)
def score():
    discovery.STARTUP_GRACE_S = 0
    try:
        return reward_cluster(prompts=["What is 7 + 5?"], completions=["12"])[0]
    except NotReady as error:
        return str(error)

ray.init()
print("result:", ray.get(score.remote()))
"""
PATIENT_DOCTOR = f"""
from cluster.cli import main
from cluster.doctor import service

service.START_TIMEOUT_S = service.SCORE_TIMEOUT_S = {TEST_TIMEOUT_S / 3}  # for a busy machine
main(["doctor", "reward"])
"""
POLICIES = """
import sys
from cluster.encoding.policy import load_policy

print(type(load_policy(sys.argv[1])).__name__)
load_policy("tiny")
"""
HELPS = """
from cluster.cli import main

for name in main.list_commands(None):
    main([name, "--help"], standalone_mode=False)
"""


class Trainer:
    def __init__(self, folder, *packages):
        self.python = client_only.create(folder / "venv", *packages)
        self.folder = folder
        self.service_env = own_environment(folder) | {"RAY_worker_niceness": "0"}
        self.env = {k: v for k, v in self.service_env.items() if k != "PYTHONPATH"}

    def run(self, *words, **variables):
        return subprocess.run(
            [self.python, *words],
            env=self.env | variables,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=TEST_TIMEOUT_S,
        )

    def command(self, line, **variables):
        done = self.run("-m", "cluster", *line.split(), **variables)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def train(self, **variables):
        done = self.run("-c", TRAINER, **variables)
        assert done.returncode == 0, done.stderr
        return re.search("^result: (.*)", done.stdout, re.M)[1]

    def check_commands(self, **variables):
        for line, level in (("sleep", 1), ("wake", 0)):
            self.command(line, **variables)
            status = json.loads(self.command("status --once --json --interval=0.1", **variables))
            assert status["queue"]["asleep"] == level
        doctor = self.run("-c", PATIENT_DOCTOR, **variables)
        assert doctor.returncode == 0, doctor.stdout + doctor.stderr
        assert "got the reward" in doctor.stdout

    def check_scoring(self, service):
        (self.folder / "in.jsonl").write_text(json.dumps(ROW))
        self.command(f"score in.jsonl --out first.jsonl {service}")
        self.command(f"rescore first.jsonl second.jsonl {service}")
        row = json.loads((self.folder / "second.jsonl").read_text())
        assert row["rewards"] + row["other_rewards"] == pytest.approx([expected()] * 2, abs=1e-4)


def expected():
    return reference.score({"input": "user\nWhat is 7 + 5?\nassistant\n", "output": "12"})


@pytest.fixture(scope="module")
def without_ray(tmp_path_factory):
    return Trainer(tmp_path_factory.mktemp("trainer"))


def test_the_client_needs_none_of_the_packages_that_trainers_pin():
    assert not re.search(r"torch|transformers|ray|<|==", str(client_only.PROJECT["dependencies"]))


@pytest.mark.thorough
@pytest.mark.parametrize(
    "line", ["serve tiny", "demo", "doctor tiny", "verify", "score in --model=tiny", "config ppo"]
)
def test_a_command_that_needs_the_service_says_so_in_one_line(without_ray, line):
    (without_ray.folder / "in").write_text(json.dumps(ROW))
    done = without_ray.run("-m", "cluster", *line.split())
    assert done.returncode == 2
    assert re.fullmatch(r"Error: .* needs the whole reward-cluster package; .*\n", done.stderr)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "code",
    [
        "from cluster import train_ppo",
        "import cluster; cluster.local_service",
        "from cluster.serving.app import build",
        "import pickle; pickle.loads(b'ccluster.rlhf.config\\nPpoRun\\n.')",
    ],
)
def test_a_name_that_needs_the_service_says_so(without_ray, code):
    error = without_ray.run("-c", code).stderr
    assert "needs the whole reward-cluster package; install it" in error.splitlines()[-1]
    assert "ModuleNotFoundError" not in error


@pytest.mark.thorough
def test_each_command_that_the_client_lists_has_its_help(without_ray):
    assert "Start a service" in without_ray.command("--help")
    helps = without_ray.run("-c", HELPS)
    assert helps.returncode == 0, helps.stderr
    assert helps.stdout.count("Usage: ") == len(CLIENT_COMMANDS)


@pytest.mark.thorough
def test_the_client_reads_a_policy_with_the_trainers_transformers(tmp_path):
    trainer = Trainer(tmp_path, "transformers", "jinja2")
    done = trainer.run("-c", POLICIES, locate("tiny"))
    assert done.stdout == "TemplateParser\n", done.stderr
    assert "'tiny' needs the whole reward-cluster package" in done.stderr


def test_a_missing_service_is_not_blamed_on_ray(without_ray):
    done = without_ray.run("-m", "cluster", "status", "--once", "--app=missing")
    assert done.returncode == 2
    assert "Ray" not in done.stderr
    assert re.search("reward-cluster serve.*REWARD_CLUSTER_URL", done.stderr)


@pytest.mark.ray
def test_commands_reach_a_private_service_without_ray(without_ray):
    trainer = without_ray
    port = free_port()
    serve = [*SERVE, f"--port={port}", "--drain=1"]

    with started(serve, trainer.service_env, trainer.folder / "log"):
        trainer.check_commands()
        elsewhere = {"REWARD_CLUSTER_URL": f"localhost:{port}", "TMPDIR": str(trainer.folder)}
        assert f"localhost:{port} is awake" in trainer.command("wake", **elsewhere)
        assert trainer.run("-m", "cluster", "wake", "--app=other", **elsewhere).returncode == 2

        trainer.check_scoring(f"--url=localhost:{port}")
        trainer.check_scoring("--app=reward")
        other = trainer.run("-m", "cluster", "score", "in.jsonl", "--app=other", **elsewhere)
        assert other.returncode == 2
        assert other.stdout == ""

        pairs = trainer.folder / "pairs.jsonl"
        pairs.write_text(json.dumps(PAIR))
        code = "import ray; ray.__version__ = '2.48.0'; from cluster.cli import main; main()"
        evaluate = ["evaluate", "pairs", pairs, "--app=reward"]
        done = run(evaluate, trainer.service_env, program=[sys.executable, "-c", code])
        assert done.returncode == 0, done.stderr


@pytest.mark.ray
def test_a_service_joins_a_trainers_ray_and_is_used_unless_another_is_named(tmp_path):
    trainer = Trainer(tmp_path, "ray")
    port = free_port()
    ray = [trainer.python, "-c", "from ray.scripts.scripts import main; main()"]
    trainer.env["RAY_AUTH_MODE"] = "token"
    ray_port = free_port()
    address = f"127.0.0.1:{ray_port}"
    trainer.env["RAY_ADDRESS"] = address
    run(["get-auth-token", "--generate"], trainer.env, program=ray).check_returncode()
    start = f"start --head --block --port={ray_port} --include-dashboard=false --num-cpus=4"
    serve = [*SERVE, f"--address={address}", f"--port={port}", "--non-blocking"]
    with ray_node(start.split(), trainer.env, tmp_path / "ray.log", ray):
        code = "import ray; ray.__version__ = '2.99.0'; from cluster.cli import main; main()"
        other = [sys.executable, "-c", code]
        error = run(serve, trainer.service_env, program=other).stderr
        assert re.search(rf"ray\[serve\]=={version('ray')}.*--address local", error)

        done = run(serve, trainer.service_env)
        assert done.returncode == 0, done.stderr
        assert float(trainer.train()) == pytest.approx(expected(), abs=1e-4)
        trainer.check_commands()
        trainer.check_scoring("--app=reward")

        # Ray's workers do not inherit these variables.
        url = f"http://127.0.0.1:{port}"
        briefly = {"REWARD_CLUSTER_PATIENCE_S": "1"}
        assert "'other'" in trainer.train(REWARD_CLUSTER_APP="other")
        assert f"{url}/other" in trainer.train(REWARD_CLUSTER_URL=f"{url}/other", **briefly)
