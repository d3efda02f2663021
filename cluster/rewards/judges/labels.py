"""Computes a verdict from the logits of a judge's labels."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np

from cluster.config.judges import JudgeConfig
from cluster.rewards.judges.reply_tokens import SPACES, VerdictToken

MISSING_LOGPROB = -50.0
"""The log-probability of a label that is not among the likeliest tokens that a server lists."""
NEGLIGIBLE_LOGPROB = math.log(1e-3)
"""A token that is this much less likely than the likeliest label raises no doubt."""


def weigh_labels(logits: Sequence[float], values: Sequence[float], as_logits: bool) -> float:
    """Return the labels' expected value, or with `as_logits` the weighted sum of their logits."""
    if as_logits:
        return math.fsum(z * value for z, value in zip(logits, values, strict=True))
    odds = [math.exp(z - max(logits)) for z in logits]
    return math.fsum(p * value for p, value in zip(odds, values, strict=True)) / math.fsum(odds)


def read_logprobs(token: VerdictToken, config: JudgeConfig) -> tuple[float, list[str]]:
    """Return the labels' value at the verdict's token, and the labels on which that is in doubt.

    A label is in doubt if it is not listed, but a likely token spells its start, as 1 does for 10.
    The value is right only if each such label is one token.
    """
    labels = {label.strip(): value for label, value in (config.labels or {}).items()}
    logits = [_find_logprob(token, label) for label in labels]
    floor = max(logits) + NEGLIGIBLE_LOGPROB
    starts = {text.strip(SPACES) for text, z in token.top.items() if z > floor} - {""}
    written = token.lead.strip(SPACES) + token.label
    unseen = []
    for label, z in zip(labels, logits, strict=True):
        spelled = token.lead.strip(SPACES) + label
        found = {start for start in starts if spelled.startswith(start)}
        if token.following and not _may_follow(token, spelled.removeprefix(written)):
            found.discard(written)
        if z == MISSING_LOGPROB and found - {spelled}:
            unseen.append(token.lead + label)
    return weigh_labels(logits, list(labels.values()), config.logits), unseen


def _may_follow(token: VerdictToken, rest: str) -> bool:
    """Return whether the judge might have continued its verdict with `rest`."""
    likely = (text for text, z in token.following.items() if text and z > NEGLIGIBLE_LOGPROB)
    return any(map(rest.startswith, likely))


def _find_logprob(token: VerdictToken, label: str) -> float:
    """Return the log-probability of `label` as the verdict is spelled, or else in another way."""
    spelled = token.lead + label + token.trail
    lead = token.lead.strip(SPACES)
    bare = _list_spellings(token.top, label, lead, token.trail.strip(SPACES))
    own = token.top.get(spelled, max(bare, default=-math.inf))
    # A vocabulary may have `>A` as one token, and `>C` only as two.
    return max(float(np.logaddexp(own, token.joined.get(spelled, -math.inf))), MISSING_LOGPROB)


def _list_spellings(top: Mapping[str, float], label: str, lead: str, trail: str) -> list[float]:
    forms = {(a + label + b).lower() for a in (lead, "") for b in (trail, "")}
    return [z for text, z in top.items() if text.strip(SPACES).lower() in forms]
