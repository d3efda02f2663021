"""Finds out whether an external judge writes a label as one token, by asking it to repeat it."""

from __future__ import annotations

import asyncio
import re
import time
from contextlib import suppress
from dataclasses import replace

from cluster.config.judges import JudgeConfig
from cluster.errors import ConfigError, RewardError
from cluster.rewards.judges.client import JudgeClient, RecordUsage
from cluster.rewards.judges.replies import blame_config
from cluster.rewards.judges.reply_tokens import SPACES, make_split_label_error

STARTUP_TIMEOUT_S = 10.0
ASK_AGAIN_S = 10.0
"""The pause after the judge did not repeat a label, so that not every verdict asks again."""


class LabelTokens:
    """What is known about the labels in one server's vocabulary."""

    def __init__(self, config: JudgeConfig, count: RecordUsage) -> None:
        self._config = config
        self._count = count
        self._is_single: dict[str, bool] = {}
        self._ask_again_at: dict[str, float] = {}
        self._lock = asyncio.Lock()

    async def check_numbers(self) -> None:
        """Raise ConfigError if the server shows that a label such as 10 has several tokens.

        How a word is divided depends on the text before it, so words are checked in the replies.
        """
        numbers = [label for label in self._config.labels or () if re.fullmatch(r"\d\d+", label)]
        for label in sorted(numbers, key=len)[-1:]:
            with suppress(RewardError):  # The other rewards can start while this server is down.
                await self._ask(label, min(STARTUP_TIMEOUT_S, self._config.timeout_s))
            if self._is_single.get(label) is False:
                raise make_split_label_error(label)

    async def require_single(self, spelling: str) -> None:
        """Raise ConfigError unless the judge writes `spelling` as one token."""
        async with self._lock:
            is_due = time.monotonic() > self._ask_again_at.get(spelling, 0)
            if spelling not in self._is_single and is_due:
                await self._ask(spelling, self._config.timeout_s, has_answered=True)
                self._ask_again_at[spelling] = time.monotonic() + ASK_AGAIN_S
        if spelling not in self._is_single:
            raise ConfigError(
                f"a likely token of the judge may be the start of the label {spelling.strip()!r}, "
                "and the judge did not repeat that label to show its tokens; choose labels such as "
                "Yes and No, A and B, or the digits 0 to 9, or remove judge.logprobs"
            )
        if not self._is_single[spelling]:
            raise make_split_label_error(spelling)

    async def _ask(self, spelling: str, timeout_s: float, has_answered: bool = False) -> None:
        label = spelling.lstrip(SPACES)
        shown = label if label == spelling else f"Verdict: {label}"
        request = f"Repeat the next line exactly, and write nothing else.\n{shown}"
        options = dict(self._config.options or {})
        for name in options.keys() & {"max_tokens", "max_completion_tokens"}:
            options[name] = options[name] and max(options[name], 64)
        # A client of its own has no JSON schema, and its failures do not count as an outage.
        config = replace(self._config, options=options)
        client = JudgeClient(config, None, self._count, has_answered=has_answered)
        try:
            deadline = time.monotonic() + timeout_s
            for _ in range(config.attempts):
                reply = await client.complete([{"role": "user", "content": request}], deadline)
                if not reply.may_pass:
                    break
        finally:
            await client.close()
        if reply.is_rejected:
            raise blame_config(reply.excerpt)
        with suppress(TypeError, LookupError):
            tokens = [each["token"] for each in reply.logprobs]
            if label in "".join(tokens):
                self._is_single[spelling] = any(label in token for token in tokens)
