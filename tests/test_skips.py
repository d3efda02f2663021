"""A missing program, package, dataset or model cannot turn CI green."""

import os
import sys
from pathlib import Path

import pytest
from support.serve_command import run

TESTS = """
import pytest

@pytest.mark.skipif(True, reason="no prometheus")
def test_program(): ...
def test_data(): pytest.skip("no data")
def test_model(hub_model): hub_model("nobody/nothing")
def test_hardware(): pytest.skip("no CUDA device here")
"""


def run_pytest(folder, ci):
    environment = os.environ | {
        "CI": ci,
        "USER_HF_HUB_OFFLINE": "1",
        "PYTHONPATH": str(Path(__file__).parent),
        "PYTEST_PLUGINS": "support.hub,support.skips",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    arguments = [
        "-m",
        "pytest",
        "--continue-on-collection-errors",
        "-rs",
        f"--rootdir={folder}",
        folder,
    ]
    return run(arguments, environment, program=[sys.executable])


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ci", "status", "summary"),
    [("", 0, "5 skipped"), ("true", 1, "2 failed, 1 skipped, 2 errors")],
)
def test_only_missing_hardware_skips_in_ci(tmp_path, ci, status, summary):
    (tmp_path / "test_a.py").write_text(TESTS)
    (tmp_path / "test_b.py").write_text("import pytest; pytest.importorskip('no_such_package')")
    process = run_pytest(tmp_path, ci)
    assert summary in process.stdout
    assert process.returncode == status


@pytest.mark.parametrize(
    ("beside", "status", "summary"),
    [("other", 0, "SKIPPED [2]"), ("shared", 1, "2 errors"), ("shared/data", 1, "2 failed")],
)
def test_ci_requires_the_datasets_only_beside_a_shared_folder(tmp_path, beside, status, summary):
    (tmp_path / beside).mkdir(parents=True)
    clone = tmp_path / "clone"
    clone.mkdir()
    for name in ("test_a.py", "test_b.py"):
        (clone / name).write_text("import pytest\ndef test(shared_data): pytest.skip('no file')")
    process = run_pytest(clone, "true")
    assert summary in process.stdout
    assert process.returncode == status
