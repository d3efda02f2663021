"""Packs the console's scripts and a report's data into one HTML file."""

from __future__ import annotations

import hashlib
import json
import re
from base64 import b64encode
from dataclasses import fields
from importlib.resources import files
from string import Template
from typing import Any

_IMPORT = re.compile(r' from "\./(\w+\.js)"')
ENTRY = "report.js"


def render_page(report: object) -> str:
    """Return a page that loads nothing else."""
    modules = _collect_modules()
    import_map = json.dumps({"imports": modules})
    return Template(_read_asset("report.html")).substitute(
        style=_read_asset("console/uplot/uPlot.min.css") + _read_asset("console/console.css"),
        licence=_read_asset("console/uplot/LICENSE"),
        charts=_to_url(_read_asset("console/uplot/uPlot.iife.min.js")),
        import_map=import_map,
        import_map_hash=b64encode(hashlib.sha256(import_map.encode()).digest()).decode(),
        entry=modules[ENTRY],
        data=to_script_text(report),
    )


def to_script_text(value: object) -> str:
    """Return JSON in ASCII, which cannot end its `<script>` element."""
    try:
        text = json.dumps(value, default=_list_fields, separators=(",", ":"), allow_nan=False)
    except ValueError:
        text = json.dumps(value, default=_list_fields)
        return to_script_text(json.loads(text, parse_constant=lambda _: None))
    return text.replace("<", "\\u003c")


def _list_fields(value: Any) -> dict[str, Any]:
    return {each.name: getattr(value, each.name) for each in fields(value)}


def _collect_modules() -> dict[str, str]:
    """Return a data URL for each module that the page needs. Those allow no relative imports."""
    modules = {}
    needed = [ENTRY]
    while needed:
        name = needed.pop()
        if name not in modules:
            source = _read_asset(f"console/{name}")
            needed += _IMPORT.findall(source)
            modules[name] = _to_url(_IMPORT.sub(r' from "\1"', source))
    return modules


def _read_asset(name: str) -> str:
    return files("cluster").joinpath(f"assets/{name}").read_text(encoding="utf-8")


def _to_url(script: str) -> str:
    return f"data:text/javascript;charset=utf-8;base64,{b64encode(script.encode()).decode()}"
