"""Loads OpenRLHF's shims, as it has no plugin interface, and then the tests' own sitecustomize."""

import os
import runpy

import openrlhf_cpu  # noqa: F401

runpy.run_path(os.path.abspath(f"{__file__}/../../../support/forking/sitecustomize.py"))
