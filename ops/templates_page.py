"""Holds the encoder to transformers on public chat templates and writes the table of
docs/models.md.

Usage: python ops/templates_page.py [LLAMA3]. Every template is taken with the embedded model's
vocabulary, those of Llama-3 also with their own: that of the tokenizer or checkpoint in the folder
LLAMA3. Ids other than the pipeline's end the run, and the page stays.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import transformers
import trl

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "ops" / "docs" / "models.md"
BEGIN, END = "<!-- templates: begin -->\n", "<!-- templates: end -->\n"
sys.path.insert(0, str(ROOT / "tests"))

from support.public_templates import CHATS, outcome, sources, with_template  # noqa: E402

from cluster.engine.checkpoint import locate  # noqa: E402
from cluster.engine.encoder import ChatEncoder  # noqa: E402
from cluster.errors import ModelRefused  # noqa: E402

SEEN = {
    "a thought": ("thoughts", "in the answer", "12*3 is 36."),
    "an earlier one": ("thoughts", "earlier", "12*3 is 36."),
    "`reasoning_content`": ("thoughts", "as a field", "12*3 is 36."),
    "tools": ("tools", "offered", "get_weather"),
    "tool calls": ("tools", "called, not offered", "get_weather"),
    "a system message": ("systems", "system", "Be terse."),
}
"""Columns: a chat of `CHATS` and what is looked for in the text of its ids."""


def row(source: str, vocabulary: Any) -> tuple[int, tuple[str, ...]]:
    """How many chats have the pipeline's ids, and the cells. Raises where one has others."""
    tokenizer = with_template(vocabulary, source)
    encoder = ChatEncoder(tokenizer, len(tokenizer), 8192)
    found = {
        (group, name): outcome(encoder, tokenizer, chat)
        for group, chats in CHATS.items()
        for name, chat in chats.items()
    }
    wrong = [place for place, result in found.items() if result == "WRONG"]
    if wrong:
        raise SystemExit(f"other ids than the pipeline's: {wrong}")
    cells: list[str] = []
    for group, name, text in SEEN.values():
        if found[group, name] == "equal":
            ids = encoder.encode(CHATS[group][name]).input_ids
            cells.append("seen" if text in tokenizer.decode(ids) else "left out")
        else:
            cells.append("refused")
    return sum(result == "equal" for result in found.values()), tuple(cells)


def tables(folder: str | None) -> str:
    """Templates that treat the chats alike share a line."""
    lines: dict[tuple[str, ...], list[str]] = {}
    refused: list[str] = []
    n_equal = n_templates = 0
    for where in [locate("tiny"), *([folder] if folder else [])]:
        vocabulary = transformers.AutoTokenizer.from_pretrained(where)
        for name, source in sources().items():
            if where == folder and not name.startswith("llama3"):
                continue
            print(name, file=sys.stderr)
            try:
                equal, cells = row(source, vocabulary)
            except ModelRefused:
                refused.append(name)
                continue
            n_equal, n_templates = n_equal + equal, n_templates + 1
            names = lines.setdefault(cells, [])
            names.append(f"{name} (Llama-3's vocabulary)" if where == folder else name)
    command = "`python ops/templates_page.py`"
    if folder:
        command = "`python ops/templates_page.py LLAMA3` (the folder of a Llama-3 tokenizer)"
    titles = ["template", *SEEN]
    n_chats = sum(map(len, CHATS.values()))
    found = [
        f"{command}, TRL {trl.__version__}, transformers "
        f"{transformers.__version__}: {n_templates} templates with {n_chats} chats each; {n_equal} "
        "of these have the pipeline's ids, the others are refused, and none has other ids. Refused "
        f"at load, because they take no plain text as content: {', '.join(refused)}.",
        "",
        f"| {' | '.join(titles)} |",
        "|---" * len(titles) + "|",
    ]
    for cells, names in sorted(lines.items(), key=lambda line: -len(line[1])):
        found.append(f"| {', '.join(names)} | {' | '.join(cells)} |")
    return "\n".join(found)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    made = tables(sys.argv[1] if len(sys.argv) > 1 else None)
    head, rest = PAGE.read_text().split(BEGIN)
    PAGE.write_text(f"{head}{BEGIN}\n{made}\n\n{END}{rest.split(END)[1]}")
