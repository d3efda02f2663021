"""A test chat for a judge, with the fields that its prompt needs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from jinja2 import nodes

from cluster.config.judges import JudgeConfig
from cluster.data.response import Response
from cluster.rewards.judges.prompt import Prompt, PromptRenderer
from cluster.rewards.judges.tasks import Tasks
from cluster.types import Message

_QUESTION = "What is 7 + 5?"
_RESPONSES = ("7 + 5 = 12.", "It is 13.")
_TEXT = "The answer is 12."
_MAX_ITEMS = 100
FieldPath = tuple[str | int, ...]
"""The keys and list indices that lead to a value."""


def make_trial_prompt(judge: JudgeConfig, variables: Mapping[str, Any]) -> Prompt:
    """Return the judge's first prompt about the test chat. Raises InvalidInput."""
    chat = [Message(role="user", content=_QUESTION)]
    fields = make_trial_fields(judge)
    responses = [Response(chat, text, fields) for text in _RESPONSES[: 2 if judge.compare else 1]]
    return next(Tasks(judge, PromptRenderer(judge), variables).create(responses)).prompts[0]()


def make_trial_fields(judge: JudgeConfig) -> dict[str, Any]:
    """Return a text for each value that the prompt reads, and a rubric or a baseline if needed."""
    renderer = PromptRenderer(judge)
    roots: dict[str, FieldPath] = {name: (name,) for name in renderer.field_names}
    paths = [path for tree in renderer.parse() for path in _find_paths(tree, roots)]
    if judge.criteria:
        paths.append((*judge.criteria.split("."), 0))
    elif judge.against:
        paths.append(tuple(judge.against.split(".")))
    return _build_value(paths) if paths else {}


def _find_paths(node: nodes.Node, roots: Mapping[str, FieldPath]) -> Iterator[FieldPath]:
    """Yield the paths that a template reads. `roots` has those of its variables."""
    if path := _resolve(node, roots):
        yield path
    if isinstance(node, nodes.Call) and isinstance(node.node, nodes.Getattr):
        yield from _find_paths(node.node.node, roots)  # The attribute is a method, not a key.
        children = node.iter_child_nodes(exclude=("node",))
    else:
        children = node.iter_child_nodes()
    match node:
        case nodes.For(target=nodes.Name(name=name)) if path := _resolve(node.iter, roots):
            roots = {**roots, name: (*path, 0)}
    for child in children:
        yield from _find_paths(child, roots)


def _resolve(node: nodes.Node, roots: Mapping[str, FieldPath]) -> FieldPath:
    """Return the path of an expression such as `a.b[0]`, or () for any other node."""
    match node:
        case nodes.Name():
            return roots.get(node.name, ())
        case nodes.Getattr(attr=key) | nodes.Getitem(arg=nodes.Const(value=str() | int() as key)):
            return (*parent, key) if (parent := _resolve(node.node, roots)) else ()
    return ()


def _build_value(paths: Iterable[FieldPath]) -> Any:
    rests: dict[str | int, list[FieldPath]] = defaultdict(list)
    for path in filter(None, paths):
        rests[path[0]].append(path[1:])
    if indices := [key for key in rests if isinstance(key, int)]:
        item = _build_value(rest for index in indices for rest in rests[index])
        return [item] * min(max(indices) + 1, _MAX_ITEMS)
    return {key: _build_value(each) for key, each in rests.items()} or _TEXT
