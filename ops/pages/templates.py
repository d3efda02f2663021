"""Compare `ChatEncoder` with Transformers on public templates, for docs/reference/templates.md.

Usage: python ops/templates_page.py [LLAMA3]

Every template is tested with the built-in model's vocabulary. Llama-3's templates are also tested
with the tokenizer in the folder LLAMA3. The script rewrites the page's table of templates. It fails
if any token ids differ from Transformers', except by a system message that the template would drop.
"""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from typing import Any

import transformers
import trl

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "ops" / "docs" / "reference" / "templates.md"
BEGIN = "<!-- templates: begin -->\n"
END = "<!-- templates: end -->\n"
sys.path.insert(0, str(ROOT / "tests"))

from support.public_templates import CHATS, outcome, sources, with_template  # noqa: E402

from cluster.checkpoint import locate  # noqa: E402
from cluster.encoding.encoder import ChatEncoder  # noqa: E402
from cluster.errors import ModelRefused  # noqa: E402

COLUMNS = {
    "reasoning": ("thoughts", "in the answer", "12*3 is 36."),
    "earlier reasoning": ("thoughts", "earlier", "12*3 is 36."),
    "`reasoning_content`": ("thoughts", "as a field", "12*3 is 36."),
    "tools": ("tools", "offered", "get_weather"),
    "tool calls": ("tools", "called, not offered", "get_weather"),
    "a system message": ("systems", "system", "Be terse."),
}
"""For each column: the group and name of a chat in `CHATS`, and the text to find in its ids."""


def check_template(source: str, vocabulary: Any) -> tuple[Counter[str], tuple[str, ...]]:
    """Test one template, and return the count of each outcome and the table row's cells.

    Exits if the encoder accepts a chat but its token ids differ from Transformers'.
    """
    tokenizer = with_template(vocabulary, source)
    encoder = ChatEncoder(tokenizer, len(tokenizer), 8192)
    outcomes = {
        (group, name): outcome(encoder, tokenizer, chat)
        for group, chats in CHATS.items()
        for name, chat in chats.items()
    }
    wrong = [place for place, result in outcomes.items() if result == "WRONG"]
    if wrong:
        raise SystemExit(f"token ids differ from Transformers' for the chats {wrong}")
    cells: list[str] = []
    for group, name, text in COLUMNS.values():
        if outcomes[group, name] == "equal":
            ids = encoder.encode(CHATS[group][name]).input_ids
            cells.append("seen" if text in tokenizer.decode(ids) else "dropped")
        elif outcomes[group, name] == "moved":
            cells.append("moved")
        else:
            cells.append("rejected")
    return Counter(outcomes.values()), tuple(cells)


def build_table(folder: str | None) -> str:
    """Return the table. Templates that treat all chats alike share a row."""
    lines: dict[tuple[str, ...], list[str]] = {}
    rejected: list[str] = []
    counts: Counter[str] = Counter()
    n_templates = 0
    for location in [locate("tiny"), *([folder] if folder else [])]:
        vocabulary = transformers.AutoTokenizer.from_pretrained(location)
        for name, source in sources().items():
            if location == folder and not name.startswith("llama3"):
                continue
            print(name, file=sys.stderr)
            try:
                outcomes, cells = check_template(source, vocabulary)
            except ModelRefused:
                rejected.append(name)
                continue
            counts += outcomes
            n_templates += 1
            names = lines.setdefault(cells, [])
            names.append(f"{name} (Llama-3's vocabulary)" if location == folder else name)
    command = "`python ops/templates_page.py`"
    if folder:
        command = "`python ops/templates_page.py LLAMA3` (the folder of a Llama-3 tokenizer)"
    titles = ["template", *COLUMNS]
    n_chats = sum(map(len, CHATS.values()))
    output = [
        f"{command}, TRL {trl.__version__}, transformers "
        f"{transformers.__version__}: {n_templates} templates with {n_chats} chats each; "
        f"{counts['equal']:,} chats have the pipeline's ids, {counts['moved']} have a moved "
        "system message, and the others are rejected. "
        f"Rejected at load, because they do not accept plain text: "
        f"{', '.join(rejected)}.",
        "",
        f"| {' | '.join(titles)} |",
        "|---" * len(titles) + "|",
    ]
    for cells, names in sorted(lines.items(), key=lambda line: -len(line[1])):
        output.append(f"| {', '.join(names)} | {' | '.join(cells)} |")
    return "\n".join(output)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    content = build_table(sys.argv[1] if len(sys.argv) > 1 else None)
    head, rest = PAGE.read_text().split(BEGIN)
    PAGE.write_text(f"{head}{BEGIN}\n{content}\n\n{END}{rest.split(END)[1]}")
