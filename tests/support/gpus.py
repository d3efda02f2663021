"""Keeps the tests off this machine's NVIDIA GPUs, which may be busy, unless TEST_GPU=1 is set.

An empty CUDA_VISIBLE_DEVICES would not do. Ray then refuses the logical GPUs that some tests give
their nodes, and both Ray and `shared_gpus` set that variable again in a replica.
"""

import ctypes
import os
from pathlib import Path
from unittest.mock import patch

NO_DRIVER = Path(__file__).with_name("no_driver")


def hide_gpus():
    if os.environ.get("TEST_GPU") != "1":
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)  # A batch job has it.
        _hide_from_torch()
        _hide_from_ctypes()
        _hide_from_new_processes()


def _hide_from_torch():
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return
    with patch.dict(os.environ, CUDA_VISIBLE_DEVICES=""):
        import torch

        torch.cuda.is_available()  # CUDA reads the variable only once.


def _hide_from_ctypes():
    """Ray, torch and this package count GPUs by loading the driver's libraries by name."""
    load = ctypes.CDLL.__init__
    stand_ins = {path.name: str(path) for path in NO_DRIVER.iterdir()}

    def load_without_driver(self, name, *arguments, **options):
        load(self, stand_ins.get(name, name), *arguments, **options)

    ctypes.CDLL.__init__ = load_without_driver


def _hide_from_new_processes():
    """The dynamic loader gives up at the first file with a library's name, even an invalid one."""
    paths = os.environ.get("LD_LIBRARY_PATH", "")
    if not paths.startswith(str(NO_DRIVER)):
        os.environ["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, [str(NO_DRIVER), paths]))
