"""The guide's section "Your own machines", as printed, through the life of one cluster.

ops/test-machines runs this. Each test continues from the one before. The shipped config gets the
built-in model, and each worker has a logical GPU.
"""

import gzip
import json
import re
import sys
import time
from itertools import count, cycle, islice
from pathlib import Path

import pytest
from support.machines import create_machines, shell
from support.releases import LAST_RELEASE
from support.serving import SHIPPED, config_file, until
from trainers import reference
from trainers.service import REPOSITORY

from cluster import __version__

STEP_SIZE = 8192
MAX_STEPS = 5
WAIT_FOR_TWO_REPLICAS = """
import time, ray
from cluster.launch.serve.deploy import call_replicas

ray.init("auto")
caches = []
while sum(each.computed_tokens > 0 for each in caches if each) < 2:
    time.sleep(2)
    caches = call_replicas("reward", "Replica", "prompt_cache")
"""
FAIL_ONCE = """
if [[ $BASH_EXECUTION_STRING == *"ray start"* ]] && mkdir ~/failed; then
  export RAY_OVERRIDE_RESOURCES=invalid
fi
"""
SMALL_MODEL = {
    "args.engine": {"device": "auto", "dtype": "float32", "token_budget": 16384},
    "Replica.user_config": {"model": "tiny"},
    "app.autoscaling_policy.policy_kwargs.max_cpu_replicas": 2,
}


def read_blocks(page, heading):
    text = (REPOSITORY / "ops/docs" / page).read_text()
    section = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"(?s)```sh\n(.*?)```", section)


START, CONNECT, STOP = read_blocks("deployment.md", "Your own machines")
CERTIFICATE, TLS_VARIABLES = read_blocks("deployment.md", "TLS between nodes")


class Site:
    """Three nodes, and the user's machine with a clone and a trainer."""

    def __init__(self, folder):
        self.user, *self.nodes = create_machines(folder, ["user", "head", "worker-1", "worker-2"])
        self.head, *self.workers = self.nodes
        self.clone = self.user.home / "clone"
        self.clone.mkdir()
        self.user.export({"PATH": f"{Path(sys.executable).parent}:/usr/bin"})
        for worker in self.workers:
            worker.export({"RAY_OVERRIDE_RESOURCES": '{"GPU": 1}'})
        self.steps = count()
        self.unchecked = {}

    def fill_in(self, text):
        for name, node in zip(("HEAD", "WORKER_1", "WORKER_2"), self.nodes, strict=True):
            text = text.replace(f"IP:{name}", f"IP:{node.address}")
            text = re.sub(rf"\b{name}\b", node.name, text)
        return text

    def type(self, block):
        return self.user.run(f"cd clone\n{self.fill_in(block)}")

    def on_head(self, command):
        return self.type(f"ray exec ops/ray-cluster.yaml '{command}'")

    def check_out(self, commit=None):
        """Update the clone to a commit, or to the working tree with a later version number."""
        archive = (
            f"git archive {commit}" if commit else "git ls-files -co --exclude-standard | tar -cT -"
        )
        shell(f"cd {REPOSITORY}; rm -rf {self.clone}/cluster; {archive} | tar -xC {self.clone}")
        if not commit:
            self.edit("cluster/__init__.py", f'"{__version__}"', f'"{__version__}.post1"')
        file = self.clone / "ops/ray-cluster.yaml"
        file.write_text(self.fill_in(file.read_text()))
        config = self.clone / SHIPPED.name  # The last release may reject a key of today's file.
        config_file(self.clone, SMALL_MODEL, config).rename(config)

    def edit(self, name, old, new):
        file = self.clone / name
        file.write_text(file.read_text().replace(old, new))

    def wait_for_workers(self):
        def have_joined():
            log = self.head.run("sleep 2; tail -n 100 /tmp/ray/session_latest/logs/monitor.log")
            return re.findall(r"/(\S+) GPU", log)[-1:] == ["2.0"]

        until(have_joined)

    def submit(self, chats):
        self.step = next(self.steps)
        self.unchecked[self.step] = chats
        file = self.user.home / "next.json"
        file.write_text(json.dumps(chats))
        file.rename(file.with_name(f"step-{self.step}.json"))
        self.trainer.wait_for(f"step {self.step} has begun")

    def is_scoring(self):
        assert self.trainer.poll() is None, self.trainer.log[-6000:]
        return f"step {self.step} is complete" not in self.trainer.log

    def check_rewards(self):
        until(lambda: not self.is_scoring())
        errors = []
        while self.unchecked:
            step, chats = self.unchecked.popitem()
            rewards = json.loads((self.user.home / f"rewards-{step}.json").read_text())
            pairs = zip(rewards, chats, strict=True)
            errors += [abs(reward - reference.score_chat(chat)) for reward, chat in pairs]
        print(f"{len(errors)} rewards agree within {max(errors):.1e}")
        assert all(error <= 1e-4 for error in errors)

    def record_step(self, name):
        """Score a short step, and return the frames that the workers have sent and received."""
        first, second = self.workers
        with first.record_traffic() as frames, second.record_traffic() as more:
            self.submit(make_chats(name))
            self.check_rewards()
        return frames + more

    def read_token(self):
        return (self.user.home / ".ray/auth_token").read_bytes().strip()


def make_chats(name):
    prompt = {"role": "user", "content": f"What is the number of this {name}?"}
    return [[prompt, {"role": "assistant", "content": f"It is {n}."}] for n in range(64)]


def make_step(shared_data, number):
    """Return distinct chats from HH-RLHF, of which some are cut off, with the longest last."""
    with gzip.open(shared_data / "hh-rlhf/harmless-base-test.jsonl.gz") as file:
        texts = [text for line in file for text in json.loads(line).values()]
    chats = []
    for i, text in enumerate(islice(cycle(texts), STEP_SIZE), number * STEP_SIZE):
        prompt, _, response = text.rpartition("\n\nAssistant:")
        turns = {"user": f"{i}. {prompt.strip()}", "assistant": f"Well,{response[:400]}".strip()}
        chats.append([{"role": role, "content": content} for role, content in turns.items()])
    return sorted(chats, key=lambda chat: len(str(chat)))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"))
    yield site
    site.head.run("cp -r /tmp/ray/session_latest/logs ray-logs || true")


def test_the_last_release_starts_a_head(site):
    site.check_out(LAST_RELEASE.commit)
    site.type(START.partition("ray exec")[0])
    assert any("gcs_server" in command for command in site.head.list_commands())


def test_after_an_upgrade_both_workers_join(site):
    site.check_out()
    site.type(START)
    site.wait_for_workers()
    for node in site.nodes:
        packages = node.run("ls reward-cluster/venv/lib/*/site-packages").split()
        assert {f"reward_cluster-{__version__}.post1.dist-info", "math_verify"} <= set(packages)


def test_another_machine_scores_only_with_the_key(site):
    status = site.type("curl -s -o /dev/null -w '%{http_code}' -d '{}' HEAD:8000/v1/score")
    assert status == "401"
    trainer = Path(__file__).with_name("machines_trainer.py")
    site.trainer = site.user.start(f"{site.fill_in(CONNECT)} python {trainer}")
    is_readable = site.read_token() in site.record_step("start")
    assert is_readable, "the test of TLS would prove nothing"


def test_no_future_is_lost_when_one_of_two_scoring_workers_loses_power(site, shared_data):
    (site.head.home / "wait.py").write_text(WAIT_FOR_TWO_REPLICAS)
    waiting = site.user.start("cd clone; ray exec ops/ray-cluster.yaml 'python wait.py'")
    for number in range(MAX_STEPS):
        site.submit(make_step(shared_data, number))
        until(lambda: waiting.poll() is not None or not site.is_scoring())
        if site.is_scoring():
            break
    assert waiting.poll() == 0, waiting.log
    site.workers[0].power_off()
    assert site.is_scoring(), "the load has ended too early"
    start = time.monotonic()
    until(lambda: not site.is_scoring())
    print(f"The step ended {time.monotonic() - start:.0f} s after the loss of power.")
    site.check_rewards()


def test_the_worker_rejoins_when_it_has_power_again_although_its_first_start_fails(site):
    worker = site.workers[0]
    with (worker.home / ".profile").open("a") as file:
        file.write(FAIL_ONCE)
    worker.power_on()
    read_log = "sleep 2; cat /tmp/ray/session_latest/logs/monitor.out"
    until(lambda: re.search(r"(?s)JSONDecodeError.*Ray runtime started", site.head.run(read_log)))
    assert any("raylet" in command for command in worker.list_commands())


def test_another_build_reaches_every_node_and_the_trainer_keeps_its_key(site):
    (site.clone / "cluster/added.py").touch()
    site.type(START)
    site.wait_for_workers()
    for node in site.nodes:
        assert list(node.home.glob("reward-cluster/venv/lib/*/site-packages/cluster/added.py"))
    site.submit(make_chats("build"))
    site.check_rewards()


def test_a_stop_leaves_no_process(site):
    site.type(STOP)
    for node in site.nodes:
        commands = node.list_commands()
        assert [each for each in commands if re.search("python|ray::|/ray/core", each)] == []


def test_it_starts_again_with_tls_and_scores_the_futures_that_have_waited(site):
    site.submit(make_chats("pause"))
    site.type(CERTIFICATE)
    for node in site.nodes:
        site.type(f"rsync -a ~/.ray/tls ray@{node.address}:.ray/")
        with (node.home / ".bashrc").open("a") as file:
            file.write(TLS_VARIABLES)
    site.type(START)
    site.check_rewards()
    site.wait_for_workers()
    frames = site.record_step("secret")
    assert frames.count(site.read_token()) == 0


def test_serve_shutdown_ends_the_replicas(site):
    site.on_head("serve shutdown -y")
    until(lambda: "ServeReplica" not in str([node.list_commands() for node in site.nodes]))
