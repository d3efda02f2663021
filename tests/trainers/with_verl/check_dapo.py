"""The jobs that CI runs: a DAPO script with the README's config, in both ways of the guide."""

import re
from pathlib import Path

import pytest
import yaml
from trainers import reference
from trainers.runs import PLAIN_GRPO, SLEEPING, TURNS, Run
from trainers.service import REPOSITORY, serving

README = (REPOSITORY / "README.md").read_text()
GUIDE = (REPOSITORY / "ops/docs/verl.md").read_text()
MAX_TOKENS = 38
SCRIPT = [
    *PLAIN_GRPO,
    "reward.reward_manager.name=dapo",
    f"reward.custom_reward_function.path={Path(__file__).with_name('dapo_function.py')}",
    "+reward.reward_kwargs.max_resp_len=16",
    "+reward.reward_kwargs.overlong_buffer_cfg={enable:true,len:8,penalty_factor:0.5,log:false}",
]


def read_plus_overrides():
    block = re.search(r"(?s)## With a resident model\n.*?```sh\n(.*?)```", GUIDE)[1]
    added = re.findall(r"(?m)^ +(\+?reward\.\S+=\S+)", block)
    assert len(added) == 2
    return added


def serve_readme(folder, n_gpus=1):
    rewards = yaml.safe_load(re.search(r"quality: \{.*", README)[0])
    changes = {"args.rewards": rewards, "args.engine.max_tokens": MAX_TOKENS}
    return serving(folder, changes, n_gpus=n_gpus)


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    with serve_readme(tmp_path_factory.mktemp("dapo")) as service:
        yield service


@pytest.fixture(scope="module", params=[TURNS, SLEEPING])
def run(service, request):
    added = read_plus_overrides()
    run = Run(service, request.param.rpartition(".")[2])
    run.takes_turns = request.param == TURNS
    run.pause_at("update-1", 1)
    run.start_verl(SCRIPT, *([] if run.takes_turns else added), module=request.param)
    run.asleep = []
    for gate in ("update-1", 1):
        with run.paused(gate):
            run.asleep.append(service.get("/is_sleeping")["is_sleeping"])
    return run.finish()


def is_correct(row):
    return sum(map(ord, row["output"])) % 2 == int(row["gts"]) % 2


def is_overlong(row):
    return len(reference.encode(row)) > MAX_TOKENS


def share(row):
    return -0.2 if is_overlong(row) else 0.02 * min(max(reference.score(row), -10), 10)


def total(row):
    n_tokens = min(len(row["output"]) + 1, 16)  # a token for each character, and the EOS
    return (1 if is_correct(row) else -1) - 0.5 * max(n_tokens - 8, 0) / 8 + share(row)


def test_each_reward_is_verls_own_plus_the_models_share(run):
    rows = run.check(total, validated=[0, 2])
    assert {*map(is_correct, rows)} == {*map(is_overlong, rows)} == {True, False}


def test_verls_keys_keep_their_values(run):
    assert "val-core/chat/acc/mean@1" in run.program.log
    for row in run.read_samples("validation")[2]:
        assert (row["acc"], row["score"]) == ((True, 1) if is_correct(row) else (False, -1))
        assert row["pred"] in ("0", "1")
        assert row["reward_cluster"] == pytest.approx(share(row), abs=1e-4)


def test_the_log_names_the_substitute_and_its_cause(run):
    assert re.search(
        "`if_failed: -10` of the reward 'quality'.*truncate.*answer_only", run.program.log
    )


def test_the_service_sleeps_in_its_phases_and_takes_no_gpu(run, service):
    assert run.asleep == [True, run.takes_turns]
    assert run.free_gpus == 0
    assert not service.get("/is_sleeping")["is_sleeping"]
