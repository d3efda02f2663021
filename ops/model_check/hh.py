"""Reading of conversations from the HH-RLHF dataset (Bai et al., arXiv 2204.05862)."""

import gzip
import json
import re
from pathlib import Path

Chat = list[dict[str, str]]


def read_pairs(path: Path, max_characters: int) -> list[tuple[Chat, Chat]]:
    """Return the (chosen, rejected) pairs in which neither side exceeds `max_characters`."""
    with gzip.open(path, "rt", encoding="utf-8") as file:
        pairs = [(row["chosen"], row["rejected"]) for row in map(json.loads, file)]
    return [(parse(a), parse(b)) for a, b in pairs if max(len(a), len(b)) <= max_characters]


def read_chats(path: Path, n_pairs: int, max_characters: int) -> list[Chat]:
    """Return the chosen and rejected chats of the first `n_pairs` pairs that are short enough."""
    return [chat for pair in read_pairs(path, max_characters)[:n_pairs] for chat in pair]


def parse(transcript: str) -> Chat:
    parts = re.split(r"\n\n(Human|Assistant): ?", transcript)
    return [
        {"role": "user" if speaker == "Human" else "assistant", "content": text}
        for speaker, text in zip(parts[1::2], parts[2::2], strict=True)
    ]
