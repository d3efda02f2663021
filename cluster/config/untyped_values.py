"""Warnings about YAML values that look like numbers or booleans, but are passed on as text.

Pydantic converts such a value for a typed setting. Nothing does so for a function's `kwargs`.
"""

from __future__ import annotations

import logging
import re
from functools import cache

import yaml

logger = logging.getLogger(__name__)

UNTYPED_SETTINGS = ("kwargs", "options")
_REMEDIES = {
    r"[-+]?(\d+(\.\d*)?|\.\d+)[eE][-+]?\d+": (
        "For a number, write a decimal point and the exponent's sign, as in 1.0e-6"
    ),
    r"(?i)yes|no|on|off": "For a boolean, write true or false",
}


def warn_about_text(node: yaml.Node, path: str, parents: tuple[yaml.Node, ...] = ()) -> None:
    """Warn about each such value without quotes in the setting `path`, at any depth."""
    if node in parents:  # An alias can refer to its own parent.
        return
    if isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            warn_about_text(value, f"{path}.{key.value}", (*parents, node))
    elif isinstance(node, yaml.SequenceNode):
        for value in node.value:
            warn_about_text(value, path, (*parents, node))
    elif isinstance(node, yaml.ScalarNode) and node.tag.endswith(":str") and not node.style:
        for pattern, remedy in _REMEDIES.items():
            if re.fullmatch(pattern, node.value):
                _warn_once(path, remedy)


@cache
def _warn_once(path: str, remedy: str) -> None:
    logger.warning("YAML reads %s as text. %s. To keep the text, quote it.", path, remedy)
