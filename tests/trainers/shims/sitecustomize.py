"""Loads OpenRLHF's shims, as it has no plugin interface, and then the tests' own sitecustomize."""

import os
import runpy

import openrlhf_cpu  # noqa: F401

forking = runpy.run_path(os.path.abspath(f"{__file__}/../../../support/forking/sitecustomize.py"))
if forking["folder"] and "RAY_FORK_IMPORTS" in os.environ and forking["words"][:1] == ["-m"]:
    # verl's driver imports the same modules as its workers.
    forking["hand_over"](forking["connect"](forking["folder"], "worker"), forking["words"])
