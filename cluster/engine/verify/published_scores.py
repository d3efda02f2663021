"""Compares a known model's rewards with the scores published for its model card's example."""

from __future__ import annotations

import ast
import hashlib
import re
from pathlib import Path
from typing import NamedTuple

from cluster.config import EngineConfig
from cluster.engine.offline import OfflineScorer
from cluster.types import Score


class Published(NamedTuple):
    """The scores of the two responses in a model card, and a digest of the example's text."""

    scores: tuple[float, float]
    source: str
    digest: str


_VARIABLES = ("prompt", "response1", "response2")
_SKYWORK_EXAMPLE = "3a881509f47d32bd"
PUBLISHED = {
    "Skywork/Skywork-Reward-V2-Llama-3.1-8B": Published(
        (23.0, 3.59375), "the README of Skywork-Reward-V2", _SKYWORK_EXAMPLE
    ),
    "Skywork/Skywork-Reward-V2-Qwen3-0.6B": Published(
        (7.875, 0.9453), "SGLang's pull request 17992, with Transformers", _SKYWORK_EXAMPLE
    ),
}
TOLERANCE = 0.25
"""Twice the largest difference between Transformers and SGLang in those sources."""


def compare_with_published(config: EngineConfig, scorer: OfflineScorer) -> str:
    """Return a sentence for `verify`'s report, or "" if no scores of this model are known."""
    if (published := PUBLISHED.get(config.model)) is None:
        return ""
    if (texts := _read_example(config, published.digest)) is None:
        return (
            "not compared with the published scores: the model card is unavailable or has changed"
        )
    prompt, *responses = texts
    results = scorer.score([(prompt, response) for response in responses])
    if error := next((result for result in results if not isinstance(result, Score)), None):
        return f"not compared with the published scores: {error}"
    rewards = [result.reward for result in results if isinstance(result, Score)]
    is_close = all(abs(a - b) <= TOLERANCE for a, b in zip(rewards, published.scores, strict=True))
    verdict = "agree with" if is_close else "DIFFER from"
    return (
        f"the rewards of the model card's example, {rewards[0]:.4g} and {rewards[1]:.4g}, "
        f"{verdict} the published {published.scores[0]:g} and {published.scores[1]:g} "
        f"({published.source})"
    )


def _read_example(config: EngineConfig, digest: str) -> list[str] | None:
    from huggingface_hub import hf_hub_download

    try:
        path = hf_hub_download(config.model, "README.md", revision=config.revision)
        card = Path(path).read_text("utf-8")
        lines = [re.findall(rf'^{name} = (".*")$', card, re.M)[0] for name in _VARIABLES]
        texts = [str(ast.literal_eval(line)) for line in lines]
    except Exception:  # The type of a download's error depends on the Hub client's HTTP library.
        return None
    return texts if hashlib.sha256("\0".join(texts).encode()).hexdigest()[:16] == digest else None
