"""Annotated rows and JSON Lines files."""

import json


def annotated(rewards, responses=None, prompt="Hi"):
    """Return a row in the format that `annotate` writes."""
    texts = [f"answer {i}" for i in range(len(rewards))] if responses is None else responses
    return {"prompt": prompt, "responses": list(texts), "rewards": list(rewards)}


def write_lines(path, rows):
    """Write a JSON Lines file. A row that is a string is written unchanged."""
    lines = (row if isinstance(row, str) else json.dumps(row) for row in rows)
    path.write_text("".join(line + "\n" for line in lines))
    return path


def read_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]
