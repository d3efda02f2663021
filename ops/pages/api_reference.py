"""Render signatures and Google-style docstrings as Markdown, for blocks.py.

Griffe reads the source without importing it, so the output does not depend on the installed
versions of torch, Ray or Python.
"""

from __future__ import annotations

import re
import textwrap
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import Any

import griffe
from griffe import ParameterKind

ROOT = Path(__file__).resolve().parents[2]
WIDTH = 88
SECTION_TITLES = {
    "parameters": "Arguments",
    "other parameters": "Keyword arguments",
    "attributes": "Attributes",
    "returns": "Returns",
    "yields": "Yields",
    "raises": "Raises",
    "warns": "Warns",
}
PARSER_OPTIONS: dict[str, Any] = {
    "warnings": False,
    # A `Returns:` section is one description, even if it has several lines or a colon.
    "returns_multiple_items": False,
    "returns_named_value": False,
}


@cache
def load_package() -> griffe.Module:
    """Parse the source of `cluster`."""
    return griffe.load("cluster", search_paths=[ROOT], allow_inspection=False)


def render_api(name: str, *hidden: str) -> str:
    """Render the reference for `cluster.NAME`, without members that match a pattern in `hidden`.

    Raises:
        KeyError: If the package has no such name.
    """
    item = load_package()[name]
    item = item.final_target if item.is_alias else item
    if item.is_module:
        return render_docstring(item)
    parts = [f"### `{item.name}`", render_definition(item), render_docstring(item)]
    if item.is_class:
        if "__init__" in item.members and item["__init__"].lineno:  # A dataclass's has no line.
            parts.append(render_docstring(item["__init__"]))
        members = [
            member
            for member in public_members(item)
            if not any(fnmatchcase(member.name, pattern) for pattern in hidden)
        ]
        parts.append(
            "\n".join(
                render_entry(member.name, member.docstring.value)
                for member in members
                if is_field(member) and member.docstring
            )
        )
        for member in members:
            if member.is_function or "property" in member.labels:
                parts += [f"#### `{item.name}.{member.name}`", render_definition(member)]
                parts.append(render_docstring(member))
    return "\n\n".join(filter(None, parts))


def public_members(cls: griffe.Class) -> list[Any]:
    """List the public members of a class in source order, inherited ones first."""
    members: dict[str, Any] = {}
    for owner in [*reversed(cls.mro()), cls]:
        for name, member in owner.members.items():
            if name.startswith("_") or member.is_alias:
                continue
            if member.docstring is None and name in members:
                member.docstring = members[name].docstring
            members[name] = member
    return list(members.values())


def is_field(member: Any) -> bool:
    """Return whether a class member is an instance field declared in the class body."""
    return (
        member.is_attribute
        and member.annotation is not None
        and "instance-attribute" in member.labels
        and "property" not in member.labels
    )


def render_definition(item: Any) -> str:
    """Render the signature of a function or class, or the value of a type alias, as code."""
    if item.is_function:
        prefix = "@classmethod\n" if "classmethod" in item.labels else ""
        keyword = "async def" if "async" in item.labels else "def"
        returns = f" -> {item.returns}" if item.returns else ""
        code = prefix + format_signature(f"{keyword} {item.name}", item.parameters, returns)
    elif item.is_class:
        code = format_class(item)
    elif "property" in item.labels:
        code = f"{item.name}: {item.annotation}"
    else:
        code = f"{item.name} = {item.value}"
    return f"```python\n{code}\n```"


def format_class(cls: griffe.Class) -> str:
    """Format a class's constructor, or the keys of a TypedDict."""
    if cls.parameters:
        return format_signature(f"class {cls.name}", cls.parameters)
    fields = [f"\n    {one.name}: {one.annotation}" for one in public_members(cls) if is_field(one)]
    bases = [*map(str, cls.bases), *(f"{key}={value}" for key, value in cls.keywords.items())]
    head = f"class {cls.name}({', '.join(bases)})" if bases else f"class {cls.name}"
    return f"{head}:{''.join(fields)}" if fields else head


def format_signature(head: str, parameters: griffe.Parameters, tail: str = "") -> str:
    """Format a signature on one line if it fits, and otherwise with one parameter per line."""
    stars = {ParameterKind.var_positional: "*", ParameterKind.var_keyword: "**"}
    entries: list[str] = []
    for parameter in parameters:
        if parameter.name in ("self", "cls"):
            continue
        starred = any(entry.startswith("*") for entry in entries)
        if parameter.kind is ParameterKind.keyword_only and not starred:
            entries.append("*")
        entry = stars.get(parameter.kind, "") + parameter.name
        if parameter.annotation is not None:
            entry += f": {parameter.annotation}"
        if parameter.default is not None and parameter.kind not in stars:
            entry += f" = {parameter.default}"
        entries.append(entry)
    if len(line := f"{head}({', '.join(entries)}){tail}") <= WIDTH:
        return line
    return "\n".join([f"{head}(", *(f"    {entry}," for entry in entries), f"){tail}"])


def render_docstring(item: Any) -> str:
    """Render a docstring, with a bold title and a list for each Google-style section."""
    if item.docstring is None:
        return ""
    # Without a parent, Griffe sets an annotation only where the docstring has text before a colon.
    sections = griffe.parse_google(griffe.Docstring(item.docstring.value), **PARSER_OPTIONS)
    return "\n\n".join(map(render_section, sections))


def render_section(section: griffe.DocstringSection) -> str:
    """Render one section of a docstring."""
    kind = section.kind.value
    if kind == "text":
        return escape_html(section.value)
    if kind == "admonition":
        contents = section.value.contents
        if start := re.match(r">>>|import |from ", contents):
            contents = f"```{'pycon' if start[0] == '>>>' else 'python'}\n{contents}\n```"
        return f"**{section.title}:**\n\n{escape_html(contents)}"
    if kind == "examples":
        parts = [
            escape_html(text) if part.value == "text" else f"```pycon\n{text}\n```"
            for part, text in section.value
        ]
        return "\n\n".join(["**Examples:**", *parts])
    title = f"**{SECTION_TITLES[kind]}:**"
    if kind in ("returns", "yields"):
        [entry] = section.value
        text = f"{entry.annotation}: {entry.description}" if entry.annotation else entry.description
        return f"{title} {escape_html(' '.join(text.split()))}"
    entries = [
        render_entry(getattr(entry, "name", entry.annotation), entry.description)
        for entry in section.value
    ]
    return "\n".join([title, "", *entries])


def render_entry(name: str, description: str) -> str:
    """Render a named item of a list."""
    return textwrap.fill(
        f"- `{name}`: {escape_html(' '.join(description.split()))}",
        100,
        subsequent_indent="  ",
        break_long_words=False,
        break_on_hyphens=False,
    )


def escape_html(text: str) -> str:
    """Escape `<` outside code, where Markdown would read `<think>` as a tag and hide it."""
    code_or_bracket = r"(?m)(`+)(?s:.+?)\1|^ {4}.*|<"
    return re.sub(code_or_bracket, lambda match: "&lt;" if match[0] == "<" else match[0], text)
