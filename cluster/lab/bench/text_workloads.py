"""Benchmark workloads of real text, arranged like the conversations of RL rollouts."""

from __future__ import annotations

import gzip
import json
import re
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path
from pydoc_data.topics import topics

from cluster.errors import InvalidInput
from cluster.types import Message

Exchange = tuple[str, str]
"""A user message and the assistant's reply."""
Chat = list[Message]

EACH_TURN = "a reward after each turn"
LAST_TURN = "the last turn alone"
MIN_EXCHANGES = 300
"""The minimum number of exchanges in a text file. With fewer, texts would repeat and share prefixes
by accident."""


def read_exchanges(path: Path | None) -> list[Exchange]:
    """Return (user, assistant) texts from an HH-RLHF file, or from Python's language reference.

    Raises:
        InvalidInput: The file is not in HH-RLHF's format, or it is too short.
    """
    if path is None:
        paragraphs = (" ".join(p.split()) for text in topics.values() for p in text.split("\n\n"))
        prose = list(dict.fromkeys(text for text in paragraphs if len(text) > 80))
        return list(zip(prose[::2], prose[1::2], strict=False))
    try:
        data = path.read_bytes()
        lines = (gzip.decompress(data) if path.suffix == ".gz" else data).splitlines()
        transcripts = [json.loads(line)["chosen"] for line in lines if line.strip()]
        turns = [re.split(r"\n\n(?:Human|Assistant): ", text)[1:] for text in transcripts]
    except (OSError, EOFError, ValueError, LookupError, TypeError) as error:
        raise InvalidInput(
            f"cannot read {path} ({error!r}); --texts must be a JSONL file of HH-RLHF transcripts"
        ) from error
    exchanges = dict(pair for texts in turns for pair in zip(texts[::2], texts[1::2], strict=False))
    if len(exchanges) < MIN_EXCHANGES:
        raise InvalidInput(
            f"{path} has only {len(exchanges)} distinct user messages with a reply; --texts "
            f"requires at least {MIN_EXCHANGES}"
        )
    return list(exchanges.items())


def build_workloads(exchanges: list[Exchange]) -> dict[str, list[Chat]]:
    """Return the conversations of each workload, by its name."""
    source = cycle(exchanges)
    prompts = [_take_turns(source, 5)[:-1] for _ in range(4)]
    system: Chat = [{"role": "system", "content": _take_text(source, 3000)}]
    task: Chat = [{"role": "system", "content": _take_text(source, 1500)}]
    episodes = [_take_turns(source, 8) for _ in range(4)]
    return {
        "unrelated conversations": [_take_turns(source, 1 + i % 5) for i in range(16)],
        "8 responses per prompt": [
            prompt + _take_turns(source, 1)[1:] for prompt in prompts for _ in range(8)
        ],
        "one system prompt, 8 questions": [system + _take_turns(source, 1) for _ in range(8)],
        "8 multi-turn episodes of one task": [task + _take_turns(source, 4) for _ in range(8)],
        EACH_TURN: [chat[:end] for chat in episodes for end in range(2, len(chat) + 1, 2)],
        LAST_TURN: episodes,
    }


def _take_turns(source: Iterator[Exchange], n_exchanges: int) -> Chat:
    return [
        {"role": role, "content": text}
        for _ in range(n_exchanges)
        for role, text in zip(("user", "assistant"), next(source), strict=True)
    ]


def _take_text(source: Iterator[Exchange], n_characters: int) -> str:
    text = ""
    while len(text) < n_characters:
        text += " ".join(next(source)) + "\n"
    return text[:n_characters]
