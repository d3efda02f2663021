"""Reads the numbers and booleans of YAML settings that have no declared types.

Pydantic converts the texts `1e-6` and `no` for a typed setting. Nothing does so for a function's
`kwargs`.
"""

from __future__ import annotations

import re

import yaml

UNTYPED_SETTINGS = ("kwargs", "options")
_EXPONENT = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)[eE][-+]?\d+")
_BOOLEAN_WORD = re.compile(r"(?i)yes|no|on|off")


def resolve_untyped_values(node: yaml.Node, path: str = "") -> None:
    """Tag the numbers in a document's untyped settings. `path` is empty outside of those.

    Raises:
        yaml.YAMLError: A value there may mean a boolean or a text.
    """
    if isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            is_untyped = path or key.value in UNTYPED_SETTINGS
            inner = f"{path}.{key.value}".lstrip(".") if is_untyped else ""
            resolve_untyped_values(value, inner)
    elif isinstance(node, yaml.SequenceNode):
        for value in node.value:
            resolve_untyped_values(value, path)
    elif path and isinstance(node, yaml.ScalarNode) and not node.style:
        _resolve_text(node, path)


def _resolve_text(node: yaml.Node, path: str) -> None:
    if _EXPONENT.fullmatch(node.value):
        node.tag = "tag:yaml.org,2002:float"
    elif _BOOLEAN_WORD.fullmatch(node.value):
        raise yaml.YAMLError(
            f"line {node.start_mark.line + 1}: `{node.value}` in {path} may be a boolean or a "
            "text; write true or false, or quote it"
        )
