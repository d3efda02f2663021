"""Fill the generated blocks of the pages in ops/docs from the source code.

Usage: python ops/generate_docs.py [--check]

To add a block to a page, write one of these comments on a line of its own and run the command:

    <!-- example: PATH -->                     a file of the repository, as a code block
    <!-- settings: NAME [without KEY ...] -->  the keys of `reward-cluster config NAME`
    <!-- api: NAME [without MEMBER ...] -->    the reference for `cluster.NAME`; `*` is every member
    <!-- metrics -->, <!-- alerts -->          the Prometheus metrics and alert rules
    <!-- commands -->                          the arguments and options of every command
    <!-- errors -->                            the error classes, with their codes and statuses
    <!-- routes -->, <!-- dialects -->         the HTTP routes: the service's own, and compatible
    <!-- public -->                            the hooks in ops/public_api.toml

The comment becomes a pair of `begin` and `end` comments, and each run replaces the text between
them. MkDocs snippet lines (`--8<-- "PATH"`) are converted too, because GitHub does not expand them.
The output depends only on the checkout. Measured tables come from the `*_page.py` scripts instead.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable
from pathlib import Path

import yaml

OPS = Path(__file__).resolve().parents[1]
ROOT = OPS.parent
sys.path[:0] = [str(ROOT), str(OPS / "pages")]  # Document this checkout, not an installed one.

from api_reference import render_api  # noqa: E402
from http_reference import render_dialects, render_errors, render_routes  # noqa: E402
from interface_reference import render_commands, render_public_names  # noqa: E402
from settings_reference import render_settings  # noqa: E402

from cluster.serving.telemetry.metric_definitions import (  # noqa: E402
    ALL,
    AUTOSCALING_METRICS,
    COMPONENT_METRICS,
    PROMPT_METRICS,
)

COMMAND = "python ops/generate_docs.py"
LANGUAGES = {".py": "python", ".yaml": "yaml", ".sh": "sh"}


def read(path: Path) -> str:
    """Read a text file as UTF-8, whatever the locale."""
    return path.read_text(encoding="utf-8")


def render_example(path: str) -> str:
    """Render a file as a code block, with a fence longer than any run of backticks in it."""
    code = read(ROOT / path).rstrip("\n")
    fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", code))])
    return f"{fence}{LANGUAGES.get(Path(path).suffix, '')}\n{code}\n{fence}"


def render_metrics() -> str:
    """Render the table of the service's metrics, by their names in Prometheus."""
    rows = [
        f"| `ray_{metric.name}{'_total' if metric.kind == 'counter' else ''}` | {metric.kind} "
        f"| {', '.join(f'`{tag}`' for tag in metric.tags)} | {metric.description} |"
        for metric in (*ALL, *PROMPT_METRICS, *COMPONENT_METRICS, *AUTOSCALING_METRICS)
    ]
    return "\n".join(["| metric | type | labels | description |", "|---|---|---|---|", *rows])


def render_alerts() -> str:
    """Render the table of the alerts in prometheus/rules.yaml."""
    groups = yaml.safe_load(read(OPS / "prometheus" / "rules.yaml"))["groups"]
    rows = [
        f"| `{rule['alert']}` | {rule['annotations']['summary']} "
        f"| {rule['annotations']['action']} |"
        for group in groups
        for rule in group["rules"]
    ]
    return "\n".join(["| alert | fires when | what to do |", "|---|---|---|", *rows])


RENDERERS: dict[str, Callable[..., str]] = {
    "example": render_example,
    "settings": render_settings,
    "api": render_api,
    "metrics": render_metrics,
    "alerts": render_alerts,
    "commands": render_commands,
    "errors": render_errors,
    "routes": render_routes,
    "dialects": render_dialects,
    "public": render_public_names,
}
DIRECTIVE = rf"(?:{'|'.join(RENDERERS)})(?:: [^\n>]+)?"
PLACEHOLDER = re.compile(rf"^<!-- ({DIRECTIVE}) -->$", re.M)
BLOCK = re.compile(
    rf"^<!-- begin ({DIRECTIVE}) -->\n(?:(?!<!-- begin ).*\n)*?<!-- end \1 -->$", re.M
)
MARKER = re.compile(r"^<!-- (?:begin|end) .*", re.M)
FENCED_SNIPPET = re.compile(r'^```\w*\n--8<-- "(.+)"\n```$', re.M)


def fill_page(page: str) -> str:
    """Return a page's text with every generated block up to date.

    Raises:
        ValueError: If a marker has no partner, or a block cannot be rendered.
    """
    page = BLOCK.sub(r"<!-- \1 -->", page)
    page = FENCED_SNIPPET.sub(r"<!-- example: \1 -->", page)
    if marker := MARKER.search(page):
        raise ValueError(f"{marker[0]} has no matching marker; restore the begin and end pair")
    if snippet := re.search(r"^\s*--8<--.*", page, re.M):
        raise ValueError(f"{snippet[0].strip()} is not supported; use <!-- example: PATH -->")
    return PLACEHOLDER.sub(lambda match: render_block(match[1]), page)


def render_block(directive: str) -> str:
    """Render a directive such as `settings: ppo without reward` between its two markers."""
    kind, _, arguments = directive.partition(": ")
    try:
        content = RENDERERS[kind](*(word for word in arguments.split() if word != "without"))
    except (KeyError, FileNotFoundError) as error:
        raise ValueError(f"<!-- {directive} --> names something unknown: {error}") from error
    return f"<!-- begin {directive} -->\n\n{content.strip()}\n\n<!-- end {directive} -->"


def main(arguments: list[str] | None = None) -> None:
    """Rewrite the stale pages or, with `--check`, list them and exit with status 1."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--check", action="store_true", help="only report the stale pages")
    parser.add_argument("pages", nargs="*", type=Path, help="default: every page in ops/docs")
    options = parser.parse_args(arguments)
    stale: dict[Path, str] = {}
    for path in options.pages or sorted((OPS / "docs").rglob("*.md")):
        try:
            if (filled := fill_page(read(path))) != read(path):
                stale[path] = filled
        except ValueError as error:
            sys.exit(f"{path}: {error}")
    if options.check and stale:
        names = ", ".join(path.name for path in stale)
        sys.exit(f"Generated content is out of date in {names}. To update it, run: {COMMAND}")
    for path, filled in stale.items():
        path.write_text(filled, encoding="utf-8")
        print(f"Updated {path.name}")


if __name__ == "__main__":
    main()
