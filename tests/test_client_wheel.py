"""The client's wheel has the modules that its documented imports and commands need, and no more."""

import re
import tomllib
from pathlib import Path

import grimp
import pytest
from hatchling.builders.wheel import WheelBuilder
from support.client_only import CLIENT

import cluster
from cluster.cli import CLIENT_COMMANDS, COMMANDS
from cluster.client.backend import RAY_BACKEND

ROOT = Path(__file__).parents[1]
BUILD = tomllib.loads((CLIENT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]
WHOLE_PACKAGES = (
    "calls",
    "checkpoint",
    "client",
    "config",
    "data",
    "encoding",
    "integrations",
    "runtime",
)
NAMES = ("score_file", "best_of_n_file", "dpo_pairs_file", "TopK", "PairRule")
ENTRY_POINTS = {
    "cluster.__main__",
    RAY_BACKEND.partition(":")[0],
    "cluster.serving.http.proxy_errors",
    "cluster.serving.telemetry.serve_counters",
    *(cluster._LAZY[name] for name in NAMES),
    *(COMMANDS[name][0].partition(":")[0] for name in CLIENT_COMMANDS),
}
FOR_THE_SERVICE = {
    ("cli.config", "launch.serve.serve_config"),
    ("cli.data", "offline.annotate"),
    ("doctor", "doctor.config_file"),
    ("doctor", "doctor.machine"),
    ("doctor", "doctor.model"),
    ("offline.score_file", "engine.offline"),
    ("offline.scorers", "engine.offline"),
}
"""Imports inside functions that no documented use of the client reaches."""


@pytest.fixture(scope="module")
def files():
    return {file.distribution_path for file in WheelBuilder(str(CLIENT)).recurse_included_files()}


@pytest.fixture(scope="module")
def graph():
    return grimp.build_graph("cluster", exclude_type_checking_imports=True, cache_dir=None)


def find_needed(graph):
    """Map each module that the client needs to the reason."""
    skipped = {(f"cluster.{importer}", f"cluster.{name}") for importer, name in FOR_THE_SERVICE}
    whole = [name for each in WHOLE_PACKAGES for name in graph.find_descendants(f"cluster.{each}")]
    queue = [*ENTRY_POINTS, *whole]
    needed = dict.fromkeys(queue, "an entry point")
    for importer in queue:
        package = importer.rpartition(".")[0] or "cluster"
        for name in (package, *graph.find_modules_directly_imported_by(importer)):
            if name not in needed and (importer, name) not in skipped:
                needed[name] = f"imported by {importer}"
                queue.append(name)
    return needed


def test_the_wheel_has_exactly_the_modules_that_the_client_needs(files, graph):
    sources = [path.removesuffix(".py") for path in files if path.endswith(".py")]
    shipped = {path.removesuffix("/__init__").replace("/", ".") for path in sources}
    needed = find_needed(graph)

    missing = {name: reason for name, reason in needed.items() if name not in shipped}
    assert missing == {}, "add them in ops/client/pyproject.toml"
    assert shipped - needed.keys() == set(), "leave them out in ops/client/pyproject.toml"


@pytest.mark.parametrize(("importer", "name"), sorted(FOR_THE_SERVICE))
def test_an_import_for_the_service_is_inside_a_function(graph, importer, name):
    places = graph.get_import_details(importer=f"cluster.{importer}", imported=f"cluster.{name}")
    path = ROOT / "cluster" / importer.replace(".", "/")
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    lines = source.read_text().splitlines()
    assert {lines[place["line_number"] - 1][0] for place in places} == {" "}


def test_the_wheel_has_no_lab_training_kernels_or_test_model(files):
    unwanted = re.compile(r"/(lab|rlhf|kernels|tiny)/|\.(cpp|h|safetensors)$")
    assert list(filter(unwanted.search, files)) == []


def test_each_listed_path_exists():
    paths = [*BUILD["only-include"], *BUILD["exclude"]]
    assert [path for path in paths if not (ROOT / path).exists()] == []
