"""The empty turn that ends a rollout which stopped before the policy wrote any text.

Without it, a judge would rate an earlier turn. Its reasoning is blank but not empty, so that the
service reads it as unfinished.
"""

from __future__ import annotations

from cluster.types import Message

BLANK_REASONING = " "


def make_cut_off_turn() -> Message:
    return {"role": "assistant", "content": "", "reasoning_content": BLANK_REASONING}


def drop_cut_off_turn(prompt: list[Message]) -> list[Message]:
    """Return a prompt without a final cut-off turn, because its response follows."""
    has_turn = len(prompt) > 1 and prompt[-1] == make_cut_off_turn()
    return prompt[:-1] if has_turn else prompt
