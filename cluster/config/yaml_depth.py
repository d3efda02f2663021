"""The limit on how deeply YAML may nest, which keeps its readers within Python's stack."""

from __future__ import annotations

import math

import yaml

MAX_DEPTH = 64


def check_depth(text: str | bytes) -> None:
    """Raise yaml.YAMLError if `text` is malformed or nests too deeply, also through its aliases."""
    heights: dict[str | None, float] = {}  # by anchor
    anchors: list[str | None] = []  # of the open lists and mappings
    tallest_children: list[float] = [0]
    for event in yaml.parse(text, yaml.SafeLoader):  # Unlike loading, parsing does not recurse.
        height: float = 0
        if isinstance(event, yaml.CollectionStartEvent):
            heights[event.anchor] = math.inf  # until it ends, for an alias inside it
            anchors.append(event.anchor)
            tallest_children.append(0)
        elif isinstance(event, yaml.CollectionEndEvent):
            height = tallest_children.pop() + 1
            heights[anchors.pop()] = height
        elif isinstance(event, yaml.AliasEvent):
            height = heights.get(event.anchor, 0)
        tallest_children[-1] = max(tallest_children[-1], height)
        if len(anchors) + height > MAX_DEPTH:
            problem = (
                "an alias is inside its own anchor; remove that alias"
                if height == math.inf
                else f"lists and mappings nest more than {MAX_DEPTH} levels deep; flatten them"
            )
            assert event.start_mark is not None
            raise yaml.YAMLError(f"line {event.start_mark.line + 1}: {problem}")
