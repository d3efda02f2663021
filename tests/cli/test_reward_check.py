"""`serve --check` refuses the rewards that `serve` would refuse, or says what it left out."""

import json
import os
import sys

import pytest
from click.testing import CliRunner

from cluster.cli import main

MISSING = {"own": {"call": "checked_module:score"}}


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)

    def run(rewards, *flags, **more):
        app = {"import_path": "cluster.serving.app:build", "args": {"rewards": rewards}, **more}
        schema = {"http_options": {"host": "127.0.0.1"}, "applications": [app]}
        config = tmp_path / "serve.yaml"
        config.write_text(json.dumps(schema))
        return CliRunner().invoke(main, ["serve", str(config), "--check", *flags])

    return run


def test_every_reward_that_cannot_be_loaded_is_named(check, monkeypatch):
    monkeypatch.setitem(sys.modules, "cluster.rewards.math.answers", None)
    done = check(MISSING | {"correct": {"rule": {"math": {}}}, "en": {"rule": {"language": "zz"}}})
    assert done.exit_code == 2
    for reason in ("No module named 'checked_module'", "needs math-verify", "not support 'zz'"):
        assert reason in done.stderr


def test_a_function_is_loaded_with_the_variables_of_its_runtime_env(check, tmp_path):
    code = "import os\nos.environ['CHECKED']\ndef score(response, **_): return 1"
    (tmp_path / "checked_module.py").write_text(code)
    variables = {"PYTHONPATH": str(tmp_path), "CHECKED": "1"}
    done = check(MISSING, runtime_env={"env_vars": variables})
    assert done.exit_code == 0, done.output
    assert ": valid;" in done.stdout, done.output
    assert "CHECKED" not in os.environ


def test_another_environment_is_reported_as_not_checked(check):
    block = {"name": "Rewards", "ray_actor_options": {"runtime_env": {"pip": ["own"]}}}
    for done in (check(MISSING, "--address", "auto"), check(MISSING, deployments=[block])):
        assert done.exit_code == 0, done.output
        assert "not loaded: own" in done.stdout, done.output
        assert "rewards.own must import 'checked_module:score'" in done.stderr


def test_a_missing_key_is_a_warning(check):
    done = check({"style": {"judge": {"key_variable": "NO_SUCH_KEY"}}})
    assert done.exit_code == 0
    assert "NO_SUCH_KEY, which is unset" in done.stderr
