"""A short file stands for a Serve config, under every command that reads it."""

import os
import sys
from copy import deepcopy

import pytest
import yaml
from click.testing import CliRunner
from support.serve_command import own_environment, run
from support.serving import SHIPPED

from cluster.cli import main
from cluster.errors import ConfigError
from cluster.launch.serve.capacity import check_cpu_count, check_gpu_count
from cluster.launch.serve.serve_config import get_block, load_config_file
from cluster.launch.serve.short_file import expand

EXAMPLE = yaml.safe_load("""
engine: {model: org/quality}
replicas: [1, 8]
apps:
  safety: {engine: {model: org/safety}}
  judge: {engine: {model: org/judge, head: judge}, replicas: [0, 2]}
rewards:
  quality: {model: true}
  safe: {app: safety, weight: 0.5}
  style: {judge: {app: judge}, weight: 0.1}
""")
SHIPPED_IN_SHORT = """
engine:
  model: sfairXC/FsfairX-LLaMA3-RM-v0.1
  revision: 94fad49f1b3227aa8b566f415a335adb68ec544c
  device: cuda
  dtype: bfloat16
  numerics: invariant
  token_budget: 16384
  gpu_memory_utilization: 0.92
scheduler: {max_queued_tokens: 4000000}
replicas: [1, 8]
"""


@pytest.fixture
def write(tmp_path):
    def write_file(values):
        path = tmp_path / "short.yaml"
        path.write_text(values if isinstance(values, str) else yaml.safe_dump(values))
        return path

    return write_file


def invoke(*words, status=0):
    done = CliRunner().invoke(main, list(map(str, words)))
    assert done.exit_code == status, done.output
    return done


def test_the_shipped_config_is_an_expansion_with_json_logs(write):
    expansion = yaml.safe_load(invoke("config", write(SHIPPED_IN_SHORT)).stdout)
    expansion["logging_config"]["encoding"] = "JSON"

    assert expansion == yaml.safe_load(SHIPPED.read_text())


def test_the_printed_expansion_is_what_serve_deploys(write, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    short = write(EXAMPLE | {"recording": {"folder": "samples"}})
    full = tmp_path / "full.yaml"
    full.write_text(invoke("config", short).stdout)

    schema = load_config_file(short)

    assert load_config_file(full) == schema
    routes = {app.name: app.route_prefix for app in schema.applications}
    assert routes == {"reward": "/", "safety": None, "judge": None}
    assert f"folder: {tmp_path}/samples\n" in full.read_text()
    assert "autoscale" not in invoke("serve", short, "--check").output
    assert "a Serve config already" in invoke("config", full, status=2).output


def test_a_pipe_is_expanded_like_a_file(write):
    path = write(EXAMPLE)
    reader, writer = os.pipe()
    with open(writer, "w") as pipe:
        pipe.write(path.read_text())

    with open(reader):
        assert invoke("config", f"/dev/fd/{reader}").stdout == invoke("config", path).stdout


def test_an_invalid_file_is_not_expanded(write):
    done = invoke("config", write({"apps": {"safety": {}}}), status=2)

    assert "safety: no model" in done.stderr
    assert not done.stdout


def test_texts_that_other_parsers_read_as_booleans_or_numbers_are_quoted(write):
    reward = {"call": "own.py:f", "kwargs": {"label": "N", "text": "1e-6"}}
    path = write(yaml.safe_dump({"rewards": {"own": reward}}, default_style='"'))

    printed = invoke("config", path).stdout

    assert "label: 'N'" in printed
    assert "text: '1e-6'" in printed


def test_other_weights_or_bounds_change_only_their_replica_block():
    edited = deepcopy(EXAMPLE)
    edited["apps"]["judge"]["engine"] |= {"model": "org/other", "revision": "v2"}
    edited["apps"]["judge"]["replicas"] = [1, 4]
    untouched = deepcopy(edited)

    before = expand(EXAMPLE)
    after = expand(edited)

    assert edited == untouched
    replica = after["applications"][2]["deployments"].pop(0)
    assert replica["user_config"] == {"model": "org/other", "revision": "v2"}
    assert replica["autoscaling_config"]["max_replicas"] == 4
    del before["applications"][2]["deployments"][0]
    assert after == before


def test_each_application_has_its_own_acceptable_wait(write):
    top, judge, _ = load_config_file(write(EXAMPLE | {"acceptable_wait_s": 60})).applications

    default = judge.autoscaling_policy["policy_kwargs"]
    assert default["acceptable_wait_s"] == 25
    assert top.autoscaling_policy["policy_kwargs"] == default | {"acceptable_wait_s": 60}


def test_flags_apply_to_the_top_level_only(write):
    path = write(EXAMPLE)
    flags = {"engine": {"dtype": "float32", "adapters": {"a": "org/a"}}}

    top, *others = load_config_file(
        path, flags, checkpoint={"model": "org/other"}, num_replicas=3
    ).applications

    assert others == load_config_file(path).applications[1:]
    assert top.args["engine"] == {"dtype": "float32"}
    replica = get_block(top, "Replica")
    assert replica["user_config"] == {"model": "org/other", "adapters": {"a": "org/a"}}
    assert replica["autoscaling_config"]["min_replicas"] == 3
    assert replica["autoscaling_config"]["max_replicas"] == 3


def test_the_flag_for_shared_gpus_replaces_a_range(write):
    flags = {"replica": {"shared_gpus": [0, 1]}}

    top, *_ = load_config_file(write(EXAMPLE | {"acceptable_wait_s": 60}), flags).applications

    assert get_block(top, "Replica")["num_replicas"] == 2
    assert not top.autoscaling_policy


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        *(
            ({"replicas": value}, "write a number of at least 1, or a range")
            for value in (0, True, 1.5, "auto", [2], [3, 2], [0, 0], [-1, 2], [1, 2, 3])
        ),
        ({"replics": 2}, "metrics, replicas, acceptable_wait_s, apps"),
        ({"acceptable_wait_s": 0}, "seconds above 0"),
        ({"acceptable_wait_s": "long"}, "acceptable_wait_s"),
        ({"acceptable_wait_s": 60, "replicas": 2}, "no effect without autoscaling"),
        ({"acceptable_wait_s": 60, "replicas": None}, "no effect without autoscaling"),
        ({"apps": {"reward": {}}}, "'reward' is reserved"),
        ({"apps": {"self": {}}}, "'self' is reserved"),
        ({"apps": {"safety": "org/safety"}}, "apps.safety: "),
        ({"apps": {"safety": {"apps": {}}}}, "apps.safety: "),
        ({"apps": {"safety": {"engine": {"modle": "a"}}}}, "apps.safety: "),
        ({"apps": {"safety": {"replicas": 2}}}, "safety: no model"),
        ({"apps": {"safety": {"engine": {"model": "./absent"}}}}, "no such folder"),
        ({"replica": {"shared_gpus": [0]}}, "remove `replicas`"),
        ({"rewards": {"safe": {"app": "safety"}}}, "move it to the entry of `apps`"),
    ],
)
def test_a_mistake_is_named(write, changes, message):
    assert message in invoke("serve", write(EXAMPLE | changes), "--check", status=2).output


def test_doctor_checks_the_model_of_each_application(write):
    engine = {"model": "tiny", "device": "cpu"}
    apps = {"safety": {"engine": engine, "replicas": [0, 2]}}
    path = write({"apps": apps, "rewards": {"safe": {"app": "safety"}}})

    printed = CliRunner().invoke(main, ["doctor", str(path)]).output

    assert "valid, with 2 applications" in printed
    assert "safety: " in printed


def test_the_gpus_of_all_applications_are_added_up(write):
    schema = load_config_file(write(EXAMPLE | {"replicas": [2, 8]}))

    check_gpu_count(schema, 4)
    parts = "2 for reward, 1 for safety, 1 for judge whenever it scores"
    with pytest.raises(ConfigError, match=rf"4 GPUs \({parts}\), but the Ray cluster has 3"):
        check_gpu_count(schema, 3)


@pytest.mark.parametrize(
    ("changes", "available"),
    [
        ({}, 0),
        ({"replica": {"gpus_may_join": True}}, 1),
        ({"replicas": None, "replica": {"shared_gpus": [0, 1]}}, 2),
        ({"replicas": [0, 8]}, 2),
        ({"engine": {"model": "tiny", "device": "cpu"}}, 2),
    ],
    ids=["on the CPU", "nodes may join", "shared", "taking turns", "one on the CPU"],
)
def test_only_gpus_that_are_held_together_count(write, changes, available):
    assert check_gpu_count(load_config_file(write(EXAMPLE | changes)), available) is None


def test_only_cpus_that_a_full_file_reserves_are_added_up(write):
    check_cpu_count(load_config_file(write(EXAMPLE)), 1)

    full = expand(EXAMPLE)
    for app in full["applications"]:
        app["deployments"][0]["ray_actor_options"] = {"num_cpus": 1}
    with pytest.raises(ConfigError, match="need at least 3 CPUs"):
        check_cpu_count(load_config_file(write(full)), 2)


@pytest.mark.slow
@pytest.mark.ray
def test_run_counts_the_gpus_before_it_looks_for_a_model(write, tmp_path):
    env = own_environment(tmp_path) | {"RAY_OVERRIDE_RESOURCES": '{"GPU": 2}'}

    done = run(["run", write(EXAMPLE), "--", sys.executable, "-c", "pass"], env)

    assert done.returncode == 2
    assert "need at least 3 GPUs" in done.stderr


@pytest.mark.thorough
def test_run_refuses_a_range_before_it_joins_a_cluster(write, tmp_path):
    words = ["run", write(EXAMPLE), "--num-replicas=2", "--address=auto", "--", "true"]

    done = run(words, own_environment(tmp_path))

    assert done.returncode == 2
    assert "application 'judge' has a range of replicas" in done.stderr
    assert "`reward-cluster serve`" in done.stderr
