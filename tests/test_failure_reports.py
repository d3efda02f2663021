"""A failed test's report explains the failure, and the next test finds the shared Ray as it was."""

import os
import sys
from pathlib import Path
from subprocess import TimeoutExpired

import pytest
from support import serve_command
from support.serve_command import python, run

FAILING = """
import ray, time
from ray import serve

@serve.deployment(graceful_shutdown_timeout_s=0, graceful_shutdown_wait_loop_s=0)
def stuck():
    time.sleep(600)

@ray.remote
class Worker:
    pass

def test_times_out(ray_cluster):
    ray.util.placement_group([{"CPU": 1}])
    Worker.options(name="worker", lifetime="detached").remote()
    serve.run(stuck.bind(), name="left").remote().result(timeout_s=0.1)

def test_finds_nothing(ray_cluster):
    assert not serve.status().applications
    assert {group["state"] for group in ray.util.placement_group_table().values()} == {"REMOVED"}
    assert not ray.util.list_named_actors()
"""


@pytest.mark.ray
def test_a_failed_test_of_a_service_is_explained_and_leaves_nothing(tmp_path):
    (tmp_path / "test_a.py").write_text(FAILING)
    env = os.environ | {
        "PYTHONPATH": f"{os.environ['PYTHONPATH']}:{Path(__file__).parent}:{tmp_path}",
        "PYTEST_PLUGINS": "support.diagnostics,support.leftovers,support.shared_service",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    report = run(["-m", "pytest", tmp_path], env, program=[sys.executable]).stdout
    assert "1 failed, 1 passed" in report
    assert "left RUNNING:" in report
    assert "Adding 1 replica" in report  # the controller's log
    assert "replica_left_stuck" in report
    assert "stacks of SERVE_REPLICA::left#stuck" in report


def test_a_crashed_program_shows_its_exit_status_and_stack():
    with pytest.raises(AssertionError, match=r"(?s)exit status -11.* in crash"):
        python("-c", "import os\ndef crash(): os.kill(os.getpid(), 11)\ncrash()")


def test_a_program_that_times_out_shows_its_stack(monkeypatch, tmp_path):
    code = "import time\ndef hang(): print('started', flush=True); time.sleep(600)\nhang()"
    program = serve_command.Program([sys.executable, "-c", code], None, tmp_path / "log")
    program.wait_for("started")
    monkeypatch.setattr(serve_command, "TEST_TIMEOUT_S", 0.1)
    with pytest.raises(TimeoutError, match="in hang"):
        program.wait_for("finished")
    with pytest.raises(TimeoutExpired):
        python("-c", code)


def test_a_rewritten_file_is_never_loaded_from_cached_bytecode(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    for version in "12":
        Path("edited.py").write_text(f"print({version})")
        os.utime("edited.py", (0, 0))
        assert python("-c", "import edited").strip() == version
