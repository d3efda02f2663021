"""Runs Python so that file permissions apply to it, even if the tests run as root."""

import os
import sys

DROP_OVERRIDE = ["setpriv", "--bounding-set=-dac_override", "--inh-caps=-dac_override"]
UNPRIVILEGED_PYTHON = [*DROP_OVERRIDE, sys.executable] if os.geteuid() == 0 else [sys.executable]
