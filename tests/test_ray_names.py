"""The package uses only Ray APIs that exist in the oldest supported Ray version."""

import ast
import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

ROOT = Path(__file__).resolve().parents[1]
HAVE_SUBSTITUTES = ("ray_private.py", "ray_patches.py", "ray_metrics_port.py")
KNOWN = Path(__file__).with_name("ray_names.txt")
"""ops/environments.py checks these names against the Ray version of each environment."""


def used(tree):
    """Return the dotted `ray` names that the package uses, including attribute accesses."""
    bound = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.partition(".")[0]
                bound[alias.asname or top] = alias.name if alias.asname else top
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            for alias in node.names:
                bound[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    bound = {name: origin for name, origin in bound.items() if f"{origin}.".startswith("ray.")}
    yield from bound.values()
    for node in ast.walk(tree) if bound else ():
        if isinstance(node, ast.Attribute) and re.fullmatch(r"[\w.]+", text := ast.unparse(node)):
            first, _, rest = text.partition(".")
            if first in bound:
                yield f"{bound[first]}.{rest}"


@pytest.mark.thorough
def test_every_name_that_is_used_is_known_to_be_in_the_oldest_ray():
    """Add a new name to ray_names.txt, then run `python ops/environments.py "OpenRLHF 0.11"`."""
    sources = [
        path for path in (ROOT / "cluster").rglob("*.py") if path.name not in HAVE_SUBSTITUTES
    ]
    found = {name for path in sources for name in used(ast.parse(path.read_text()))}
    assert found - set(KNOWN.read_text().splitlines()) == set()


def test_this_ray_has_every_known_name():
    for name in KNOWN.read_text().splitlines():
        resolve_name(name)
