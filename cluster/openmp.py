"""Importing this module sets OMP_WAIT_POLICY=PASSIVE, unless the user has set that variable.

By default, OpenMP threads spin while they wait for one another, which on a busy machine takes the
core from the thread they are waiting for. OpenMP reads the variable once, when torch is imported.
So the packages that import torch or Transformers first import this module.
"""

import os
import sys

if "torch" not in sys.modules:
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
