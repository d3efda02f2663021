"""Measure the error of each family of reward heads, for ops/docs/reference/heads.md.

Usage: python ops/heads_page.py

Small random models with the published tensor names are compared with the published formulas in
float32 (see tests/support/heads.py). If a difference exceeds `TOLERANCES`, the script fails and
leaves the page unchanged.
"""

from __future__ import annotations

import sys
import warnings
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "ops" / "docs" / "reference" / "heads.md"
BEGIN = "<!-- families: begin -->\n"
END = "<!-- families: end -->\n"
sys.path.insert(0, str(ROOT / "tests"))

from support.heads import CHATS, FAMILIES, Family, published, save_family  # noqa: E402
from support.scoring import load_engine, rewards  # noqa: E402

from cluster.lab.bench.machine import describe_machine  # noqa: E402

TOLERANCES = {"float32": 1e-4, "bfloat16": 0.1}
"""The largest allowed difference for each dtype, relative to the largest reward."""


def measure_error(folder: Path, family: Family, dtype: str) -> float:
    """Return the engine's largest error in any numerics mode, relative to the largest reward."""
    worst = 0.0
    for numerics in ("reference", "invariant", "fast"):
        engine = load_engine(folder, numerics=numerics, dtype=dtype, head=family.named)
        encodings = engine.encoder.encode_all(CHATS)
        expected = published(folder, family, encodings)
        pairs = zip(rewards(engine, encodings), expected, strict=True)
        worst = max(worst, max(abs(a - b) for a, b in pairs) / max(map(abs, expected)))
    assert worst <= TOLERANCES[dtype], (family.architecture, dtype, worst)
    return worst


def build_table(source: Path) -> str:
    """Return the Markdown table, using the checkpoint `source` as each family's backbone."""
    machine = describe_machine(torch.device("cpu"))
    lines = [
        f"`python ops/heads_page.py`, {machine['date']}, {machine['device']}, torch "
        f"{machine['torch']}, transformers {machine['transformers']}.\n",
        "| model or trainer | class in config.json | `head` |",
        "|---|---|---|",
    ]
    worst = dict.fromkeys(TOLERANCES, 0.0)
    for name, family in FAMILIES.items():
        print(name, file=sys.stderr)
        with TemporaryDirectory() as scratch:
            folder = save_family(Path(scratch) / "model", source, family)
            for dtype in TOLERANCES:
                worst[dtype] = max(worst[dtype], measure_error(folder, family, dtype))
        head = f"`{family.named}`" if family.named else "detected"
        lines.append(f"| {name} | `{family.architecture}` | {head} |")
    errors = " and ".join(f"{error:.1g} in {dtype}" for dtype, error in worst.items())
    return "\n".join([*lines, "", f"The largest error of any family is {errors}.", ""])


if __name__ == "__main__":
    from conftest import save_random_llama

    warnings.simplefilter("ignore")
    with TemporaryDirectory() as scratch:
        content = build_table(save_random_llama(Path(scratch), width=64, n_layers=2))
    head, rest = PAGE.read_text().split(BEGIN)
    PAGE.write_text(f"{head}{BEGIN}\n{content}\n{END}{rest.split(END)[1]}")
