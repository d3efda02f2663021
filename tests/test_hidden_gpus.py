"""Tests and the processes that they start find no NVIDIA driver, unless TEST_GPU is set."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from support.serve_command import python

DRIVER = "int cuDriverGetVersion(int *version) { *version = 13000; return 0; }"
LOOK_FOR_GPUS = """
import subprocess, sys
from cluster.engine.device.gpu_diagnosis import is_gpu_expected
from support.gpus import hide_gpus
hide_gpus()
print(is_gpu_expected())
for name in sys.argv[1:]:
    print(subprocess.call([sys.executable, "-c", f"import ctypes; ctypes.CDLL({name!r})"]) == 0)
"""
LIBRARIES = ("libcuda.so.1", "libnvidia-ml.so.1")


@pytest.mark.thorough
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
@pytest.mark.parametrize(("asked", "is_found"), [("", False), ("1", True)])
def test_the_driver_loads_only_on_request(tmp_path, asked, is_found):
    for name in LIBRARIES:
        command = ["cc", "-shared", "-xc", "-", "-o", tmp_path / name]
        subprocess.run(command, input=DRIVER, text=True, check=True)
    env = os.environ | {
        "LD_LIBRARY_PATH": str(tmp_path),
        "PYTHONPATH": str(Path(__file__).parent),
        "CUDA_VISIBLE_DEVICES": "0",
        "TEST_GPU": asked,
    }

    in_tests, *in_children = python("-c", LOOK_FOR_GPUS, *LIBRARIES, env=env).split()

    assert in_tests == str(is_found)
    assert in_children == [str(is_found)] * len(LIBRARIES)
