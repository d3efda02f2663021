"""Validation of Serve config files: unknown and duplicate keys, and invalid or conflicting
values."""

import dataclasses
import math
import typing

import pytest
from click.testing import CliRunner
from support.serving import SHIPPED, config_file

from cluster import config as sections
from cluster.cli import main
from cluster.config.loader import packaged, parse_config
from cluster.errors import ConfigError
from cluster.launch.serve.deploy import with_folder_fingerprints, with_key_digests
from cluster.launch.serve.serve_config import (
    LOCAL,
    iter_reward_apps,
    load_config_file,
)

POLICY = "app.autoscaling_policy"


@pytest.fixture
def load(tmp_path):
    """A function that loads the shipped config file with changes."""
    return lambda changes, **how: load_config_file(config_file(tmp_path, changes, SHIPPED), **how)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"args.engine.tensor_parallel": 2}, "name a multiple of that number"),
        ({"args.replica.shared_gpus": [6, "GPU-5ebe"]}, "could take the same GPU"),
        ({"args.replica.shared_gpus": ["GPU-5EBE9f", "GPU-5ebe"]}, "could take the same GPU"),
        ({"args.replica.shared_gpus": [6, 7], "Replica.num_replicas": 1}, "exactly 2 replicas"),
        ({"args.replica.shared_gpus": [6, 7], "Replica.max_replicas_per_node": 1}, "on one node"),
        ({"args.replica.shared_gpus": [7, "7"]}, "each GPU once"),
        ({"args.replica.shared_gpus": ["cuda:7"]}, "index or UUID"),
        ({"args.replica.shared_gpus": [-1]}, "shared_gpus"),
        ({"args.replica.backend": "vllm"}, "use the backend `engine`"),
        ({"args.engine.device": "cuda:7"}, "set it to cuda"),
        ({"args.engine.gpu_memory_utilization": 0.9}, "set engine.max_memory_gib"),
        ({"Replica.num_replicas": 2}, "exactly one replica"),
        ({"Replica.autoscaling_config": {"min_replicas": 0}}, "exactly one replica"),
        ({"Replica.ray_actor_options": {"num_gpus": 0.5}}, "remove num_gpus"),
    ],
)
def test_settings_that_cannot_share_a_gpu_are_rejected(tmp_path, changes, message):
    with pytest.raises(ConfigError, match=message):
        load_config_file(config_file(tmp_path, changes, packaged("serve_shared.yaml")))


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ([SHIPPED, "--shared-gpus=7"], 0),
        (["tiny", "--shared-gpus=6,GPU-5ebe9f43", "--tensor-parallel=2"], 0),
        ([packaged("serve_shared.yaml"), "--max-memory-gib=24"], 0),
        ([SHIPPED, "--shared-gpus=0,1,2,3,4,5,6,7"], 0),
        (["tiny", "--shared-gpus=0,1,2,3", "--tensor-parallel=2", "--num-replicas=2"], 0),
        (["tiny", "--shared-gpus=0,1,2", "--tensor-parallel=2"], 2),
        (["tiny", "--shared-gpus=7", "--num-replicas=2"], 2),
        (["tiny", "--shared-gpus="], 2),
        (["--local", "--shared-gpus=7"], 2),
    ],
)
def test_one_flag_shares_a_gpu(words, status):
    done = CliRunner().invoke(main, ["serve", *map(str, words), "--check"])
    assert done.exit_code == status, done.output


def test_the_shipped_configs_are_valid():
    for file in (SHIPPED, LOCAL):
        assert load_config_file(file).http_options.host == "127.0.0.1"
    assert (LOCAL.parent / "serve.yaml").read_bytes() == SHIPPED.read_bytes()


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        ("http_option", {}, "http_option"),
        ("http_options.prot", 1, "prot"),
        ("Replica.max_ongoing_request", 9, "max_ongoing_request"),
        ("Replica.ray_actor_options.num_gpu", 1, "num_gpu"),
        ("Replica.autoscaling_config.max_replica", 3, "max_replica"),
        ("Replica.user_config.revison", "x", "revison"),
        ("Replica.name", "Replicas", "Replicas"),
        (f"{POLICY}.policy_kwarg", {}, "policy_kwarg"),
        (f"{POLICY}.policy_kwargs.drain_s", 3, "known: acceptable_wait_s, max_cpu_replicas"),
        ("args.engine.token_budgt", 1, "token_budgt"),
        ("args.schedular", {}, "schedular"),
        ("args.engine.token_budget", 0, "token_budget"),
        ("args.http", {"max_items": 0}, "max_items"),
        ("args.scheduler.max_queued_tokens", 100, "max_queued_tokens"),
        ("args.engine.device", "gpu", "engine.device"),
        ("Batcher.name", "Rewards", "only for a rule, call or judge"),
        ("args.engine.device", "cuda:1", "numbered from 0"),
        ("args.engine.device", "cpu", "remove num_gpus"),
        ("args.engine.tensor_parallel", 2, "num_gpus: 2"),
        ("args.engine", {"tensor_parallel": 2, "cuda_graph_rows": 256}, "cannot be combined with"),
        ("args.engine", {"attention": "padded"}, "attention is 'padded'; use one of auto"),
        ("args.engine.max_tokens", 5_000_000, "max_tokens_per_request"),
        ("args.engine.adapters", {"a": "/nowhere"}, "no such folder"),
        ("args.engine.model", "another/model", "Remove engine.model"),
        ("args.http", {"keys_file": "/nowhere"}, "keys_file"),
        ("Replica.user_config.model", "./nowhere", "no such folder"),
        ("Replica.ray_actor_options.num_gpus", 0, "num_gpus: 1"),
        ("Replica.ray_actor_options.num_gpus", 0.5, "reserves only 0.5 GPU; remove it"),
        ("Replica.ray_actor_options", {"num_cpus": 1}, "num_gpus: 1"),
        ("Replica.autoscaling_config", {"min_replicas": 3, "max_replicas": 1}, "max_replicas"),
        ("Batcher.autoscaling_config", None, "no load reports"),
        (f"{POLICY}.policy_kwargs.stale_s", 0, "must be positive"),
        (f"{POLICY}.policy_kwargs.stale_s", 0.5, "between two reports"),
        (f"{POLICY}.policy_kwargs.tokens_per_s", math.nan, "finite"),
        ("http_options.host", "0.0.0.0", "no API key is configured"),
        ("http_options.host", "::", "no API key is configured"),
    ],
)
def test_a_typo_or_a_value_that_can_never_work_is_named(load, path, value, message):
    with pytest.raises(ConfigError, match=message):
        load({"Replica.ray_actor_options.num_gpus": 1, path: value})


NUMBERS = [
    (section, name)
    for section in vars(sections).values()
    if isinstance(section, type) and dataclasses.is_dataclass(section)
    for name, hint in typing.get_type_hints(section).items()
    if name != "__pydantic_config__" and {int, float} & {hint, *typing.get_args(hint)}
]
SIGNED_SETTINGS = {"reward_for_failed", "weight", "gate", "if_failed", "gated"}
"""Settings that hold a reward or weight. They may be negative, but are still bounded."""


@pytest.mark.parametrize(("section", "name"), NUMBERS)
def test_no_number_may_be_negative_or_infinite(section, name):
    negative = -1e9 if name in SIGNED_SETTINGS else -1
    for value in (negative, math.nan, math.inf, -math.inf):
        with pytest.raises(ConfigError, match=name):
            parse_config(section, {name: value})


@pytest.mark.parametrize(
    ("text", "message"),
    [(text, "config.yaml") for text in ("a: [", "- 1", "applications: 3")]
    + [(text, "duplicate key") for text in ("a: 1\na: 1", "a: {b: 1, b: 2}")],
)
def test_a_file_that_is_not_a_serve_config_is_rejected(tmp_path, text, message):
    file = tmp_path / "config.yaml"
    file.write_text(text)
    with pytest.raises(ConfigError, match=message):
        load_config_file(file)


def test_yaml_merge_keys_and_utf_16_are_accepted(tmp_path):
    text = LOCAL.read_text().replace("http_options:", "http_options:\n  <<: {port: 8001}")
    file = tmp_path / "config.yaml"
    file.write_text(text, encoding="utf-16")
    assert load_config_file(file).http_options.port == 8000


def test_model_folders_are_not_checked_for_a_remote_cluster(load):
    assert load({"Replica.user_config.model": "/nowhere"}, files_here=False)


def test_a_public_host_needs_opt_in_or_a_key_that_serve_never_sees(load, monkeypatch):
    load({"http_options.host": "0.0.0.0", "args.http.open_to_network": True})
    monkeypatch.setenv("REWARD_CLUSTER_KEYS", "secret")
    assert "secret" not in repr(with_key_digests(load({"http_options.host": "0.0.0.0"})))


def test_the_access_log_is_off_by_default(tmp_path):
    file = tmp_path / "config.yaml"
    file.write_text("applications: []")
    assert load_config_file(file).logging_config.enable_access_log is False


def test_flags_override_the_args_of_the_only_application(load):
    settings = {"engine": {"token_budget": 4096}}
    [app] = load_config_file(LOCAL, settings).applications
    assert app.args == {"engine": {"device": "cpu", "token_budget": 4096}}
    block = {
        "route_prefix": None,
        "import_path": app.import_path,
        "args": {"engine": {"model": "tiny"}},
    }
    two = [block | {"name": name} for name in "ab"]
    assert len(list(iter_reward_apps(load({"applications": two})))) == 2
    with pytest.raises(ConfigError, match="has 2 applications"):
        load({"applications": two}, args=settings)


@pytest.mark.parametrize(
    ("flags", "keys", "status", "message"),
    [
        ("--engine.token-budget=4096", None, 0, "valid; no keys"),
        ("", "a,b", 0, "valid; 2 keys"),
        ("--engine.device=cuda", None, 2, "num_gpus"),
        ("--non-blocking", None, 2, "requires --address"),
        ("--metrics-port=9000 --address=auto", None, 2, "--metrics-export-port"),
    ],
)
def test_check_validates_the_flags_with_the_file_and_reports_the_keys(flags, keys, status, message):
    env = {"REWARD_CLUSTER_KEYS": keys, "RAY_ADDRESS": None}
    done = CliRunner().invoke(main, f"serve --local --check {flags}", env=env)
    assert done.exit_code == status, done.output
    assert message in done.output, done.output


def test_the_local_service_has_the_same_args_for_every_model():
    plain, other = (
        load_config_file(LOCAL, checkpoint=given).applications[0]
        for given in (None, {"model": "org/other", "revision": "v2"})
    )
    assert plain.args == other.args
    assert other.deployments[0].user_config == {"model": "org/other", "revision": "v2"}


def test_check_takes_keys_and_replicas_and_does_not_call_an_unseen_model_valid():
    flags = "serve org/mistyped --check --api-key a --api-key b --num-replicas 2"
    result = CliRunner().invoke(main, flags, env={"REWARD_CLUSTER_KEYS": None})
    assert result.exit_code == 0
    assert "the model was not checked; 2 keys" in result.output
    assert "valid" not in result.output


@pytest.mark.parametrize("path", [LOCAL, packaged("serve.yaml")], ids=["fixed", "autoscaling"])
def test_num_replicas_fixes_the_count_and_keeps_the_other_settings(path):
    def get_replica():
        [app] = schema.applications
        [block] = [each for each in app.deployments if each.name == "Replica"]
        return block.model_dump(exclude_unset=True)

    schema = load_config_file(path)
    before = get_replica()

    schema = load_config_file(path, num_replicas=3)

    if path == LOCAL:
        assert get_replica() == before | {"num_replicas": 3}
    else:
        bounds = {"min_replicas": 3, "initial_replicas": 3, "max_replicas": 3}
        assert get_replica() == before | {
            "autoscaling_config": before["autoscaling_config"] | bounds
        }


def test_a_deploy_includes_a_fingerprint_of_local_folders(load, tmp_path):
    """Without it, Serve would not notify the replicas of a changed file."""

    def content(changes):
        [app] = with_folder_fingerprints(load(changes)).applications
        return app.deployments[0].user_config.get("content")

    named = {"Replica.user_config.adapters.kind": str(tmp_path)}
    (tmp_path / "adapter_config.json").write_text("{}")
    first = content(named)
    same = content(named)
    (tmp_path / "adapter_config.json").write_text("{ }")
    assert first == same != content(named)
    assert content(named | {"Replica.user_config.content": "mine"}) == "mine"
    assert content({}) is None
