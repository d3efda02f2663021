"""Rows, and files of them."""

import json


def annotated(rewards, responses=None, prompt="Hi"):
    """A row as `annotate` writes it."""
    texts = [f"answer {i}" for i in range(len(rewards))] if responses is None else responses
    return {"prompt": prompt, "responses": list(texts), "rewards": list(rewards)}


def write_lines(path, rows):
    """A .jsonl file; a string is a line as it stands."""
    lines = (row if isinstance(row, str) else json.dumps(row) for row in rows)
    path.write_text("".join(line + "\n" for line in lines))
    return path


def read_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]
