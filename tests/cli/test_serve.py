"""A service and its callers as separate programs of one user, with tokens on and nothing exported.

The scripts and requests of the README, the docs and `ops/examples` run as they stand there.
"""

import json
import re
import shlex
import sys
from importlib.metadata import version
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner
from support.processes import frozen
from support.serve_command import PATIENCE_S, own_environment, process_of, run, serving
from support.serving import until

from cluster.cli import main
from cluster.serving.deployment.local_cluster import free_port

REPOSITORY = Path(__file__).resolve().parents[2]
README = REPOSITORY / "README.md"
CLIENTS = REPOSITORY / "ops" / "docs" / "clients.md"
EXAMPLES = REPOSITORY / "ops" / "examples"
END = "end of a script\n"
ONE_BY_ONE = f"""
import runpy, sys
for path in sys.argv[1:]:
    runpy.run_path(path, run_name="__main__")
    print({END!r}, end="")
"""
NUMBER = r"-?\d+\.\d+"
pytestmark = pytest.mark.ray


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="module")
def env(home):
    return own_environment(home)


@pytest.fixture(scope="module")
def port():
    return free_port()


@pytest.fixture(scope="module")
def metrics_port():
    return free_port()


@pytest.fixture(scope="module")
def service(env, home, port, metrics_port):
    arguments = ["--local", f"--port={port}", f"--metrics-port={metrics_port}", "--drain=1"]
    with serving(arguments, env, home / "serve.log") as made:
        yield made


def block(page, language, containing):
    """The page's code block of `language` that contains a text."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.M | re.S)
    (found,) = [text for text in blocks if containing in text]
    return str(found)


def test_the_service_says_where_it_is_and_who_may_call(service, port):
    (line,) = re.findall(r"^Serving .*", service.log, re.M)
    assert line.startswith(f"Serving on http://127.0.0.1:{port}, open, no keys, Ray at ")
    assert line.endswith("Ctrl-C ends it.")


def test_a_trainer_joins_by_itself_with_the_lines_that_the_service_prints(service, env):
    (join,) = re.findall(r"ray\.init\(address=\S+?\)", service.log)
    (name, value) = re.findall(r"^  export (\S+)=(\S+)$", service.log, re.M)[0]
    code = f"import ray; {join}; print(len(ray.nodes()), 'node')"
    done = run(["-c", code], env | {name: value}, program=[sys.executable])
    assert "1 node" in done.stdout, done.stderr


def test_one_of_another_version_hears_both_and_the_way_by_http(service, env, port):
    code = "import ray; ray.__version__ = '2.1.0'; from cluster import connect; connect()"
    done = run(["-c", code], env, program=[sys.executable])
    said = done.stderr.splitlines()[-1]
    for part in (
        "NotReady",
        "2.1.0",
        version("ray"),
        f"REWARD_CLUSTER_URL=http://127.0.0.1:{port}",
    ):
        assert part in said, done.stderr


@pytest.fixture(scope="module")
def printed(service, env, home):
    """What the README's script and the trainers of ops/examples print, run one after the other in
    one job, which then has one client actor."""
    readme = home / "README.py"
    readme.write_text(block(README, "python", "connect()"))
    scripts = [readme, EXAMPLES / "ppo_trainer.py", EXAMPLES / "async_trainer.py"]
    done = run(["-c", ONE_BY_ONE, *scripts], env, program=[sys.executable])
    assert done.returncode == 0, done.stderr
    return dict(zip([path.stem for path in scripts], done.stdout.split(END), strict=False))


def test_the_script_of_the_readme_gets_its_rewards(printed):
    lines = printed["README"].splitlines()
    rewards = [float(line) for line in lines if re.fullmatch(r"-?\d.*", line)]
    assert len(rewards) == 2
    assert rewards[0] > rewards[1]


def test_the_ppo_trainer_gets_an_advantage_for_every_prompt(printed):
    lines = printed["ppo_trainer"].splitlines()
    assert len(lines) == 6
    assert all(re.search(rf"advantage \+{NUMBER}$", line) for line in lines)


def test_the_async_trainer_gets_groups_and_a_stream(printed):
    text = printed["async_trainer"]
    groups = re.findall(rf"^.* \[{NUMBER}, {NUMBER}, {NUMBER}\]$", text, re.M)
    streamed = re.findall(rf"^stream: .* {NUMBER}$", text, re.M)
    assert (len(groups), len(streamed)) == (3, 3), text


@pytest.mark.parametrize(("page", "language"), [(README, "sh"), (CLIENTS, "console")])
def test_the_request_of_a_page_is_answered_as_it_says(service, port, page, language):
    text = block(page, language, "curl -s localhost:8000/v1/score -H")
    command = re.search(r"curl -s localhost:8000(\S+) .*? -d (\'.*?\')", text, re.S)
    assert command is not None
    (body,) = shlex.split(command[2])
    url = f"http://127.0.0.1:{port}{command[1]}"
    answer = httpx.post(url, json=json.loads(body), timeout=PATIENCE_S)
    assert answer.status_code == 200
    results = answer.json()["results"]
    assert [(r["item"], r.get("response")) for r in results[:2]] == [(0, 0), (0, 1)]
    assert results[0]["reward"] > results[1]["reward"]
    assert all(r["error"]["message"] in " ".join(text.split()) for r in results[2:])


def test_the_http_client_gets_rewards_and_an_error_in_its_place(service, env, port):
    command = [EXAMPLES / "http_client.py", f"http://127.0.0.1:{port}"]
    done = run(command, env, program=[sys.executable])
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert lines[0].startswith("tiny at local-")
    assert all(re.fullmatch(rf"\d {NUMBER}", line) for line in lines[1:4])
    assert lines[4].startswith("3 no reward: item 3: the conversation is empty")
    assert lines[5] == "lowest -100.0"


def test_prometheus_finds_the_metrics_at_their_port_with_rays_token(service, home, metrics_port):
    token = {"Authorization": f"Bearer {(home / '.ray/auth_token').read_text().strip()}"}
    url = f"http://127.0.0.1:{metrics_port}/metrics"
    until(lambda: "ray_reward_" in httpx.get(url, headers=token, timeout=PATIENCE_S).text)


def test_options_that_do_not_fit_the_ray_are_refused(service, env, metrics_port):
    taken = f"--metrics-port={metrics_port}"
    for options, remedy in (
        (["--non-blocking"], "needs --address"),
        ([taken, "--address=auto"], "--metrics-export-port"),
        ([taken], "choose another --metrics-port"),
    ):
        done = run(["serve", "--local", f"--port={free_port()}", *options], env)
        assert (done.returncode, remedy in done.stderr) == (2, True), done.stderr


def test_status_finds_the_service(service, env):
    done = run(["status", "--once", "--json", "--interval=0.1"], env)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["models"][0]["model"] == "tiny"


def test_an_app_that_is_not_there_is_told_with_those_that_are(service, env, home):
    (home / "in.jsonl").write_text('{"prompt": "Hi", "responses": ["Yes"]}')
    done = run(["annotate", home / "in.jsonl", home / "none.jsonl", "--app", "rewards"], env)
    assert done.returncode == 2
    assert "no application 'rewards'" in done.stderr
    assert "which serves reward;" in done.stderr
    assert "Traceback" not in done.stderr


def test_a_second_service_on_the_port_is_refused(service, env, port):
    done = run(["serve", "--local", f"--port={port}"], env)
    assert (done.returncode, done.stdout) == (2, "")
    assert f"port {port} of 127.0.0.1 cannot be used" in done.stderr
    url = f"http://127.0.0.1:{port}/v1/model"
    answers = [httpx.get(url, timeout=PATIENCE_S) for _ in range(10)]
    assert len({answer.json()["revision"] for answer in answers}) == 1


def test_it_waits_for_a_batcher_that_does_not_answer_and_names_it(service):
    """The last test of this service."""
    with frozen(process_of("Batcher", service)):
        assert service.end() == 0
    assert "press Ctrl-C again to stop now" in service.log
    assert "with this unanswered: no answer from Batcher" in service.log


def test_a_check_says_who_may_call(monkeypatch):
    monkeypatch.setenv("REWARD_CLUSTER_KEYS", "a,b")
    done = CliRunner().invoke(main, ["serve", "--local", "--check"])
    assert done.exit_code == 0
    assert "valid; 2 keys" in done.output


def test_a_ray_that_does_not_start_is_told_in_one_line(env, tmp_path):
    (file := tmp_path / "file").touch()
    done = run(["serve", "--local", f"--port={free_port()}"], env | {"RAY_TMPDIR": str(file)})
    assert done.returncode == 2
    assert "Error: Ray does not start on this machine: " in done.stderr
    assert "Traceback" not in done.stderr
