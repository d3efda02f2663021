"""The scoring engine for one device. It does not need Ray.

Importing this package sets OMP_WAIT_POLICY=PASSIVE, unless the user has set that variable. By
default, OpenMP threads spin while they wait for one another, which on a busy machine takes the core
from the thread they are waiting for. OpenMP reads the variable once, when torch is imported.
"""

import os
import sys

if "torch" not in sys.modules:
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
