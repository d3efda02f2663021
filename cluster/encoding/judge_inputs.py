"""Tokenization of a hosted judge's inputs, in which a response cannot produce a special token."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from os.path import commonprefix
from threading import Lock
from typing import Any

import numpy as np
from jinja2 import TemplateError

from cluster.data.common_prefix import count_common_prefix
from cluster.data.judge_input import JudgeInput
from cluster.data.response import split_reasoning
from cluster.encoding.markers import Markers
from cluster.encoding.template_date import with_fixed_date
from cluster.errors import ConfigError, InvalidInput, RewardError
from cluster.types import ChatWithTools, Encoding, TokenIds

_ANSWER = "ReplyOfTheJudge"
_TAG = re.compile(r"<[|/][^<>]+>|<[^<>]+\|>")
"""Matches a special token or a closing tag, with which a prefill opens the answer itself."""


class LengthLimit:
    """Tokenizes texts, except those whose start is known to be too long: a shared prompt."""

    MARGIN_TOKENS = 64
    """What follows a text can merge with its last tokens."""
    USUAL_CHARS_PER_TOKEN = 4
    _lock = Lock()

    def __init__(self, max_tokens: int) -> None:
        self._max_tokens = max_tokens
        self._overlong_start = ""
        self._last: tuple[str, TokenIds] = "", np.zeros(0, np.int32)

    def tokenize(self, text: str, tokenize: Callable[[str], TokenIds]) -> TokenIds | None:
        """Return the ids of `text`, or None if it has more than `max_tokens`."""
        # Texts that are probably too long take turns, so that each learns from the previous ones.
        is_long = len(text) > self.USUAL_CHARS_PER_TOKEN * self._max_tokens
        with self._lock if is_long else nullcontext():
            if self._overlong_start and text.startswith(self._overlong_start):
                return None
            if len(ids := tokenize(text)) <= self._max_tokens:
                return ids
            last_text, last_ids = self._last
            self._last = (text, ids)
            if count_common_prefix(last_ids, ids) > self._max_tokens + self.MARGIN_TOKENS:
                self._overlong_start = commonprefix([last_text, text])  # noqa: RUF071
            return None


def render_input(
    judge_input: JudgeInput,
    markers: Markers,
    render: Callable[[ChatWithTools, bool], str | InvalidInput],
    source: str,
) -> str | InvalidInput:
    """Return the input's text, with a placeholder for each special token that is to stay text.

    Args:
        judge_input: The input.
        markers: The model's special tokens.
        render: The model's chat template, which can append the generation prompt.
        source: That template's Jinja source.
    """
    content = judge_input.content
    if isinstance(content, str):
        tokens = "|".join(map(re.escape, judge_input.markers)) or "(?!)"
        parts = re.split(f"({tokens})", content)
        parts[::2] = map(markers.hide, parts[::2])
        return "".join(parts) + judge_input.prefill
    chat = ChatWithTools(markers.hide(content), (), _get_variables(source))
    text = render(chat, _opens_turn(judge_input))
    return text if isinstance(text, InvalidInput) else text + judge_input.prefill


def _get_variables(source: str) -> dict[str, Any]:
    """Switch reasoning off, because the label has to come first in the reply."""
    return {"enable_thinking": False} if re.search(r"\benable_thinking\b", source) else {}


def _opens_turn(judge_input: JudgeInput) -> bool:
    content = judge_input.content
    is_chat = not isinstance(content, str) and content[-1]["role"] != "assistant"
    return judge_input.generation_prompt and is_chat


def find_reply_start(tokenizer: Any, judge_input: JudgeInput) -> str:
    """Return the text between the generation prompt and the label, which ends with the prefill.

    Some templates write more before an answer than their generation prompt has: a channel, the end
    of the reasoning, or a space.

    Raises:
        ConfigError: The generation prompt opens reasoning, and nothing closes it.
    """
    prefill = judge_input.prefill
    messages = list(judge_input.content)
    if not _opens_turn(judge_input):
        return prefill
    variables = with_fixed_date(tokenizer, _get_variables(str(tokenizer.chat_template)))
    render = partial(tokenizer.apply_chat_template, tokenize=False, **variables)
    prompt = history = answered = ""
    with suppress(TemplateError, TypeError, ValueError):  # Only the mass can tell in that case.
        prompt, history = render(messages, add_generation_prompt=True), render(messages)
        answered = render([*messages, {"role": "assistant", "content": _ANSWER}])
    rest, found, _ = answered.removeprefix(prompt).partition(_ANSWER)
    gap: str = rest if found and answered.startswith(prompt) else ""
    # Some templates give a past answer empty reasoning that the model itself does not write.
    is_optional = split_reasoning(gap).reasoning is not None and not split_reasoning(gap).prefill
    if is_optional or (prefill and (gap.isspace() or _TAG.search(prefill))):
        gap = ""
    header = prompt[len(commonprefix([prompt, history])) :]  # noqa: RUF071
    if not split_reasoning(header + gap + prefill).closed:
        raise ConfigError(
            f"the judge's chat template starts the reply with {header!r}, so the model would "
            "reason where its label is read; close the reasoning in judge.prefill, as in "
            '"\\n</think>\\n\\n", or use a judge that generates (judge.url)'
        )
    return gap + prefill


def place_labels(
    tokenizer: Any,
    tokenize: Callable[[JudgeInput], TokenIds],
    judge_input: JudgeInput,
    labels: Sequence[str],
) -> tuple[str, list[str]]:
    """Return the prefill after which the model writes its label, and each label's token there.

    Raises:
        ConfigError: There is no such place, or a label is not one token of its own.
    """

    def find(prefill: str, spellings: Sequence[str]) -> tuple[str, list[str]]:
        def extend(label: str) -> TokenIds:
            return tokenize(replace(judge_input, prefill=prefill + label))

        return prefill, find_label_tokens(tokenizer, extend, spellings)

    if not labels:
        return judge_input.prefill, []
    start = find_reply_start(tokenizer, judge_input)
    if start.endswith(" ") and not judge_input.prefill:
        # The template's space is part of a word's token, but often a token before a digit.
        with suppress(ConfigError):
            return find(start[:-1], [f" {label.removeprefix(' ')}" for label in labels])
    return find(start, labels)


def find_label_tokens(
    tokenizer: Any, tokenize: Callable[[str], TokenIds], labels: Sequence[str]
) -> list[str]:
    """Return the vocabulary entry of each label.

    `tokenize` returns the ids of a judge's input followed by the given text.

    Raises:
        ConfigError: A label does not add exactly one token of its own to the input.
    """
    prompt = tokenize("")
    tokens: dict[str, str] = {}
    for label in labels:
        ids = tokenize(label)
        shared = count_common_prefix(prompt, ids)
        added = tokenizer.convert_ids_to_tokens(ids[shared:].tolist())
        if shared < len(prompt):
            raise ConfigError(
                f"the label {label!r} merges with the end of the judge's input into {added}; if "
                "judge.prefill ends with a space, move that space to the start of each label"
            )
        if len(added) != 1 or added[0] in tokens or ids[-1] == tokenizer.unk_token_id:
            raise ConfigError(
                f"the label {label!r} is not one token of its own in the judge's model, but "
                f"{added}; choose labels such as Yes and No, A and B, or digits"
            )
        tokens[added[0]] = label
    return list(tokens)


def mark_shared_prefixes(encoded: Sequence[Encoding | RewardError]) -> list[Encoding | RewardError]:
    """Set each `prompt_len` to what the input shares with a neighbour, for the prefix cache."""
    ids = [e.input_ids if isinstance(e, Encoding) else np.zeros(0, np.int32) for e in encoded]
    shared = [0, *map(count_common_prefix, ids, ids[1:]), 0]
    return [
        replace(e, prompt_len=min(max(shared[i : i + 2]), e.n_tokens - 1))
        if isinstance(e, Encoding)
        else e
        for i, e in enumerate(encoded)
    ]
