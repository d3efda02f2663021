"""ops/public_api.toml lists every name that a release has promised or that users need."""

import json
import re
from pathlib import Path

import pytest
from support.surface import IN_CONFIGS, reachable_classes, read_public_names, thing

import cluster
from cluster.errors import all_error_classes

ROOT = Path(__file__).parents[2]
PUBLIC = read_public_names()
SNAPSHOTS = sorted(ROOT.glob("tests/release/*/surface.json"))


def test_every_listed_name_exists():
    assert [name for name in PUBLIC if thing(name) is None] == []


@pytest.mark.parametrize("snapshot", SNAPSHOTS, ids=lambda path: path.parent.name)
def test_every_released_name_is_listed(snapshot):
    members = json.loads(snapshot.read_text())["python"]
    released = {re.match(r".+:\w+", member)[0] for member in members}
    assert released - PUBLIC == set()


def test_the_packages_exports_and_errors_are_listed():
    names = {f"cluster:{name}" for name in cluster.__all__}
    errors = [cls for cls in all_error_classes() if cls.__module__ == "cluster.errors"]
    names |= {f"cluster.errors:{cls.__name__}" for cls in errors}
    assert names - PUBLIC == set()


def test_the_types_in_public_signatures_are_listed():
    assert reachable_classes(PUBLIC - IN_CONFIGS) - PUBLIC == set()


def test_the_manual_and_the_examples_import_only_listed_names():
    paths = [ROOT / "README.md", *ROOT.glob("ops/docs/**/*.md"), *ROOT.glob("ops/examples/**/*.py")]
    text = "\n".join(path.read_text("utf-8") for path in paths)
    imported = set()
    for module, names in re.findall(r"\bfrom (cluster[\w.]*) import (\([^)]*|[\w, ]+)", text):
        imported |= {f"{module}:{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names)}
    hooks = re.findall(r"\b(cluster\.integrations\.\w+)[.:](?!py\b)(\w+)", text)
    imported |= {f"{module}:{name}" for module, name in hooks}
    assert "cluster:connect" in imported
    assert imported - PUBLIC == set()
