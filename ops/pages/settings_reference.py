"""Render the keys of a config as Markdown, for blocks.py."""

from __future__ import annotations

from cluster.cli.config import config_class
from cluster.config.given import has_adaptive_default
from cluster.config.loader import _find_section, markdown_table

MAX_CELL_WORDS = 40
MAX_REPEATED_WORDS = 20


def render_settings(name: str, *hidden: str) -> str:
    """Render the table of a config's keys, without the keys and sections named in `hidden`.

    A description that is too long for a cell follows the table, under its key as a heading. A long
    one that an earlier key has too is not repeated. A section that only groups keys has no row.
    The default is "not set" if writing its value would change the behaviour.
    """
    cls = config_class(name)
    table = markdown_table(cls)
    header, rule, *rows = table.splitlines()
    prefixes = tuple(f"{key}." for key in hidden)
    lines = [header, rule]
    sections = []
    first_labels: dict[str, str] = {}
    for row in rows:
        label, default, meaning = row[2:-2].split(" | ")
        key = label.strip("`")
        if key in hidden or key.startswith(prefixes) or not default:
            continue
        *parents, leaf = key.split(".")
        if has_adaptive_default(_find_section(cls, parents), leaf):
            default = "not set"
        first = first_labels.setdefault(meaning, label)
        if first != label and len(meaning.split()) > MAX_REPEATED_WORDS:
            lines.append(f"| {label} | {default} | The same as {first}. |")
            continue
        if len(meaning.split()) <= MAX_CELL_WORDS:
            lines.append(f"| {label} | {default} | {meaning} |")
            continue
        anchor = key.replace(".", "")
        lines.append(f"| {label} | {default} | See [below](#{anchor}). |")
        sections += [f"### {label}", meaning.replace(" \\| ", ", ")]
    return "\n\n".join(["\n".join(lines), *sections])
