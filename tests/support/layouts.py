"""Rows whose scored responses stand beside decoy columns of the same shape."""

from itertools import combinations

PROMPT = "What is the capital of Italy?"
NEW_PROMPT = "Name the capital of Italy."
BAD = "Go away."
GOOD = "The capital of Italy is Rome."
_LIST = ["decoy 1", "decoy 2"]
DECOYS = [
    {"prompt": "decoy"},
    {"answer": "decoy"},
    {"response": "decoy"},
    {"responses": _LIST},
    {"completions": _LIST},
    {"samples": _LIST},
    {"output": "decoy", "pred": _LIST},
    {"chosen": "decoy 1", "rejected": "decoy 2"},
    {"output_1": "decoy 1", "output_2": "decoy 2", "label": 2},
]
SHAPES = {
    "a list": ("responses", [[BAD, GOOD]]),
    "a list as the response": ("response", [[BAD, GOOD]]),
    "a row per response": ("response", [BAD, GOOD]),
}
MIXES = [mix for n in (0, 1, 2, len(DECOYS)) for mix in combinations(DECOYS, n)]


def make_layouts(shape):
    """Return a task for each mix of decoys, and the columns that name its real texts."""
    field, cells = SHAPES[shape]
    rows = []
    for task, mix in enumerate(MIXES):
        decoys = {name: cell for decoy in mix for name, cell in decoy.items()}
        rows += [decoys | {"task": task, "problem": PROMPT, "code": cell} for cell in cells]
    return rows, {"prompt": "problem", field: "code"}


def edit(row, name):
    """Return a scored row whose texts a program has copied to standard columns, and changed."""
    edited = row | {"question": NEW_PROMPT}
    if isinstance(row["code"], str):
        return edited | {name: row["code"].upper()}
    ranked = sorted(zip(row["rewards"], row["code"], strict=True), reverse=True)
    rewards, texts = zip(*ranked, strict=True)
    return edited | {name: [*map(str.upper, texts)], "rewards": list(rewards)}
