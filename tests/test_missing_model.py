"""Whatever needs a reward model and names none is refused, and is told about `tiny`."""

import json
import os
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.serve_command import run
from support.serving import config_file

import cluster
from cluster import EngineConfig, OfflineScorer, RaftRun, TrainConfig
from cluster.cli import main
from cluster.errors import ConfigError, ModelRefused
from cluster.launch.serve.local_cluster import free_port
from cluster.rlhf.start import restore_settings

REFUSAL = "no model was specified; set .* or to `tiny`"
RULE = {"rule": {"regex": {"pattern": "a"}}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("REWARD_CLUSTER_URL", raising=False)
    row = {"prompt": "Hi", "chosen": "Hello", "rejected": "No"}
    Path("in.jsonl").write_text(json.dumps(row))


def check_service(args, *flags, **changes):
    path = config_file(Path(), {"app.args": args, **changes})
    return CliRunner().invoke(main, ["serve", str(path), "--check", *flags])


@pytest.mark.parametrize(
    ("command", "flag"),
    [
        ("score in.jsonl --out scored.jsonl", "--model"),
        ("score in.jsonl --model ''", "--model"),
        ("annotate in.jsonl scored.jsonl", "--model"),
        ("evaluate pairs in.jsonl --out results", "--model"),
        ("verify", "--model"),
        ("train --train in.jsonl", "--model"),
        *[(f"{name} --policy org/policy", "--reward.model") for name in ("ppo", "raft", "dpo")],
    ],
)
def test_a_command_is_refused_before_it_writes_a_result(command, flag):
    done = CliRunner().invoke(main, command)

    assert done.exit_code == 2
    assert "no model was specified" in done.stderr
    assert flag in done.stderr
    assert "`tiny`" in done.stderr
    assert {name for *_, names in os.walk(".") for name in names} <= {"in.jsonl", "run.log"}


@pytest.mark.parametrize(
    "call",
    [
        lambda: OfflineScorer.load(EngineConfig(dtype="float32")),
        lambda: cluster.verify(EngineConfig()),
        lambda: cluster.score_file("in.jsonl", None),
        lambda: cluster.annotate_file("in.jsonl", Path("scored.jsonl")),
        lambda: cluster.evaluate("pairs", "in.jsonl", [EngineConfig()]),
        lambda: cluster.train_reward_model(TrainConfig(train="in.jsonl")),
        lambda: cluster.train_raft(RaftRun(policy="org/policy")),
    ],
)
def test_a_python_call_is_refused(call):
    with pytest.raises(ModelRefused, match=REFUSAL):
        call()


def test_a_local_service_is_refused_before_ray_starts():
    with pytest.raises(ConfigError, match=REFUSAL), cluster.local_service(cluster.ClusterConfig()):
        pytest.fail("the service started")


@pytest.mark.ray
@pytest.mark.slow
def test_the_demo_names_the_cause_if_its_model_cannot_be_loaded(lone_env, tmp_path):
    (tmp_path / "empty").mkdir()

    done = run(["demo", "--model", tmp_path / "empty"], lone_env)

    assert done.returncode == 2
    assert "config.json" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "rewards",
    [
        {},
        {"quality": {"model": True}, "rule": RULE},
        {"hosted": {"judge": {"app": "self"}}},
    ],
)
def test_a_service_needs_a_model_from_its_args_its_user_config_or_a_flag(rewards):
    engine = {"head": "judge"} if "hosted" in rewards else {}
    args = {"engine": engine, "rewards": rewards}

    refused = check_service(args)
    by_user_config = check_service(args, **{"Replica.user_config.model": "tiny"})
    by_flag = check_service(args, "--model", "tiny")

    assert refused.exit_code == 2
    assert "no model was specified; set `engine.model` (--model)" in refused.stderr
    assert "no model" not in by_user_config.stderr
    assert "no model" not in by_flag.stderr


@pytest.mark.parametrize(
    "args",
    [
        {"rewards": {"rule": RULE}},
        {"rewards": {"rule": RULE}, "engine": {"model": "tiny"}},
        {"replica": {"backend": "sleep"}},
    ],
)
def test_a_service_that_runs_no_model_needs_none(args):
    done = check_service(args)
    assert done.exit_code == 0, done.output


def test_serve_local_keeps_the_test_model_without_a_warning():
    done = CliRunner().invoke(main, "serve --local --check")
    assert done.exit_code == 0
    assert "WARNING" not in done.output


def test_the_toy_policy_keeps_the_test_model():
    config = restore_settings(RaftRun(), "raft", (), None, print)
    assert config.reward.model == "tiny"


@pytest.mark.ray
def test_serve_run_ends_with_the_refusal(lone_env, tmp_path):
    changes = {"http_options.port": free_port(), "args.engine": {"device": "cpu"}}
    config = config_file(tmp_path, changes)

    done = run(["-m", "ray.serve.scripts", "run", config], lone_env, program=[sys.executable])

    assert done.returncode != 0
    assert "no model was specified" in done.stdout + done.stderr
