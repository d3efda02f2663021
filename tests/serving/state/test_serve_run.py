"""Ray's `serve run` keeps other users out. ops/test-oldest also runs these on the oldest Ray."""

from pathlib import Path

import pytest
from support.permissions import others_can_read
from support.serve_command import run
from support.serve_run import SERVE_RUN, count_ports_of_replicas, make_plain_env, score, serve_run


@pytest.mark.ray
def test_with_the_token_on_it_serves_without_open_files_or_replica_ports(lone_env, tmp_path):
    env = make_plain_env(lone_env)
    with serve_run(env | {"RAY_AUTH_MODE": "token"}, tmp_path) as command:
        assert score(command) == [1, 0]
        assert count_ports_of_replicas(command.pid) == [1, 1, 1]
        assert not others_can_read(Path(env["RAY_TMPDIR"], "ray/session_latest/logs"))
        assert Path(env["HOME"], ".ray/auth_token").stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_an_import_path_without_a_model_ends_with_the_refusal(lone_env):
    done = run(["cluster.serving.app:build"], lone_env, program=SERVE_RUN)

    assert done.returncode != 0
    assert "no model was specified" in done.stderr.splitlines()[-1]
