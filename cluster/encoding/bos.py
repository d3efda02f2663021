"""BOS policies: which special tokens surround the text that a chat template renders.

Both the template and the tokenizer may write a BOS token. The default policy avoids a duplicated
leading BOS and keeps every other one, because some templates open each turn with that token.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from cluster.encoding.template_date import with_fixed_date
from cluster.encoding.template_roles import to_template_roles
from cluster.encoding.tokenizer import find_added_ids
from cluster.types import BosPolicy

BosRemoval = Literal["none", "leading", "all"]
LLAMA3_BOS = "<|begin_of_text|>"
_SAMPLE_TURNS = [{"role": "user", "content": "x"}, {"role": "assistant", "content": "x"}]


@dataclass(frozen=True, slots=True)
class BosPlan:
    """The special tokens to remove from and add to a rendered chat, to follow `engine.bos`.

    Attributes:
        removal: Which BOS tokens to remove from the rendered text: none, the leading one or all.
        prefix: Token ids to put before the text.
        suffix: Token ids to put after the text.
        missing_bos: The BOS token to prepend if a caller sends already templated text without it,
            or "" to prepend nothing.
    """

    removal: BosRemoval
    prefix: list[int]
    suffix: list[int]
    missing_bos: str = ""


def plan_bos(tokenizer: Any, policy: BosPolicy) -> BosPlan:
    """Decide which special tokens to remove from and add to this tokenizer's rendered chats.

    `policy` is the `engine.bos` setting, which selects the BOS tokens that a chat gets, or a
    custom head's `bos`.
    """
    prefix, suffix = find_added_ids(tokenizer)
    bos = tokenizer.bos_token
    bos_id = tokenizer.bos_token_id
    if policy == "strip":
        return BosPlan("all", prefix, suffix)
    if policy in ("one", "none"):
        leading = [bos_id] if policy == "one" and bos_id is not None else []
        return BosPlan("leading", [*leading, *(id_ for id_ in prefix if id_ != bos_id)], suffix)
    text = render_sample(tokenizer)
    starts_with_bos = bool(bos) and text.startswith(bos)
    has_one_leading_bos = starts_with_bos and text.count(bos) == 1
    if policy == "tokenizer":
        if has_one_leading_bos and (bos_id in prefix or _is_fsfairx_tokenizer(tokenizer)):
            return BosPlan("leading", prefix, suffix)
        if not bos or not text.lstrip().startswith(bos):
            return BosPlan("leading" if bos_id in prefix else "none", prefix, suffix)
    before, after = (prefix, suffix) if policy == "both" else ([], [])
    if has_one_leading_bos and bos == LLAMA3_BOS:
        # Removing the BOS and adding its id gives the same ids, and allows the Llama-3 fast path.
        return BosPlan("leading", [*before, bos_id], after)
    is_turn_marker = not has_one_leading_bos and bos_id not in prefix
    return BosPlan("none", before, after, bos if starts_with_bos and not is_turn_marker else "")


def remove_bos(text: str, bos: str | None, removal: BosRemoval) -> str:
    """Remove the `bos` tokens that `removal` selects from `text`: none, the leading one or all."""
    if not bos or removal == "none":
        return text
    return text.replace(bos, "") if removal == "all" else text.removeprefix(bos)


def _is_fsfairx_tokenizer(tokenizer: Any) -> bool:
    """Return whether this looks like the tokenizer of FsfairX-LLaMA3-RM: Llama-3 plus `[PAD]`.

    That model needs special handling: its training code (RLHFlow) removes the chat template's BOS
    even if the tokenizer does not add one back. The model's name is not checked, because a local
    copy may have any name.
    """
    return tokenizer.bos_token == LLAMA3_BOS and "[PAD]" in tokenizer.get_added_vocab()


def render_sample(tokenizer: Any) -> str:
    """Render a sample chat, to see where the chat template writes BOS tokens.

    If the template rejects four turns, two are tried. The result is "" if it rejects both chats.
    """
    for chat in (_SAMPLE_TURNS * 2, _SAMPLE_TURNS):
        messages = to_template_roles(tokenizer, chat)
        try:
            variables = with_fixed_date(tokenizer, {})
            return str(tokenizer.apply_chat_template(messages, tokenize=False, **variables))
        except Exception:  # A template may raise anything. `ChatEncoder` rejects an unusable one.
            continue
    return ""
