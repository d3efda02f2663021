"""File permissions: a Python to which they apply even as root, and what other users can read."""

import os
import stat
import sys

DROP_OVERRIDE = ["setpriv", "--bounding-set=-dac_override", "--inh-caps=-dac_override"]
UNPRIVILEGED_PYTHON = [*DROP_OVERRIDE, sys.executable] if os.geteuid() == 0 else [sys.executable]


def others_can_read(path):
    real = path.resolve()
    can_reach = all(folder.stat().st_mode & stat.S_IXOTH for folder in real.parents)
    return can_reach and bool(real.stat().st_mode & stat.S_IROTH)
