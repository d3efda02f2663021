"""The processes that tests start find no NVIDIA driver, unless the user asks for the GPU."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from support.serve_command import python

LOAD_IN_A_CHILD = """
import subprocess, sys
from support.gpus import hide_gpus
hide_gpus()
for name in sys.argv[1:]:
    print(subprocess.call([sys.executable, "-c", f"import ctypes; ctypes.CDLL({name!r})"]) == 0)
"""
LIBRARIES = ("libcuda.so.1", "libnvidia-ml.so.1")


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
@pytest.mark.parametrize(("asked", "is_found"), [("", False), ("1", True)])
def test_the_driver_loads_only_on_request(tmp_path, asked, is_found):
    for name in LIBRARIES:
        subprocess.run(["cc", "-shared", "-xc", os.devnull, "-o", tmp_path / name], check=True)
    paths = {"LD_LIBRARY_PATH": str(tmp_path), "PYTHONPATH": str(Path(__file__).parent)}

    printed = python(
        "-c", LOAD_IN_A_CHILD, *LIBRARIES, env=os.environ | paths | {"TEST_GPU": asked}
    )

    assert printed.split() == [str(is_found)] * len(LIBRARIES)
