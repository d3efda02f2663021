"""Writes training rows in the form that TRL's trainers read.

TRL needs `images`, `tools` and `chat_template_kwargs` in every row if one has them, and decides by
the first row whether a dataset has images. So all rows first go to a temporary file.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cluster.data.files.jsonl import STDIO, to_json_line
from cluster.data.files.row_output import row_writer
from cluster.data.files.training_images import has_images, to_vision_row


@contextmanager
def training_writer(out: Path) -> Iterator[Callable[[Mapping[str, Any]], None]]:
    """Yield a function that writes a row. `out` is replaced only if the block has no error."""
    parts: set[str] = set()

    def write(row: Mapping[str, Any]) -> None:
        parts.update(row.keys() & {"tools", "chat_template_kwargs"})
        if has_images(row):
            parts.add("images")
        lines.write(to_json_line(row))

    is_stream = out == STDIO or (out.exists() and not out.is_file())
    folder = None if is_stream else out.resolve().parent
    with (
        row_writer(out) as sink,
        tempfile.TemporaryFile("w+", encoding="utf-8", dir=folder) as lines,
    ):
        yield write
        lines.seek(0)
        for line in lines:
            sink.write(to_json_line(_complete(json.loads(line), parts)) if parts else line)


def _complete(row: dict[str, Any], parts: Collection[str]) -> dict[str, Any]:
    if "tools" in parts:
        # As text, because `datasets` changes the numbers and the order of keys in objects.
        tools = row.get("tools")
        is_text = tools is None or isinstance(tools, str)
        row["tools"] = tools if is_text else json.dumps(tools, ensure_ascii=False)
    if "chat_template_kwargs" in parts:
        row.setdefault("chat_template_kwargs", {})
    return to_vision_row(row) if "images" in parts else row
