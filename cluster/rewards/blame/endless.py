"""Tells a judge's reply that never ends from a request that a frozen replica has swallowed.

Silence alone blames no sample, and a control cannot explain it, because another replica may answer
the control. A *probe* is the same prompt with a small token limit: it ends an endless reply, while
a frozen replica stays silent. The last attempt counts only between two series of answered probes.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Awaitable, Callable, Sequence

from cluster.errors import NotReady
from cluster.rewards.judges.prompt import Prompt
from cluster.rewards.judges.replies import Completion
from cluster.rewards.judges.reply_timer import (
    MAX_ABANDONED,
    MAX_ABANDONED_BY_CHANCE,
    REPEAT_WITHIN_S,
)
from cluster.types import Message

N_PROBES = 16
"""The length of a series. A balancer may send each probe to another replica."""
N_PROBES_BY_CHANCE = 48
"""The same before the last attempt, once a repeated request has ended."""


class EndlessCheck:
    """Repeats the abandoned requests of one judge, from one event loop.

    Args:
        name: The judge's name in errors.
        send: Sends a prompt once. It is also told whether the prompt is being repeated.
        probe: Sends a probe of some messages, and returns whether it was answered.
    """

    def __init__(
        self,
        name: str,
        send: Callable[[Prompt, bool], Awaitable[Completion]],
        probe: Callable[[Sequence[Message]], Awaitable[bool]],
    ) -> None:
        self._name = name
        self._send = send
        self._probe = probe
        self._max_abandoned = MAX_ABANDONED
        self._n_probes = N_PROBES
        self._unanswered_at = -math.inf

    async def send_until_ended(self, prompt: Prompt, is_control: bool) -> Completion:
        """Return the reply, or an abandoned one if it never ends. A control needs no probes.

        Raises:
            NotReady: The server may be the cause.
        """
        spent_s = 0.0
        first_abandoned_at = math.inf
        lacks_probes = not is_control
        for n_attempts in itertools.count(1):
            sent_at = time.monotonic()
            completion = await self._send(prompt, n_attempts > 1)
            if not completion.is_abandoned:
                if n_attempts > 1:
                    self._max_abandoned = MAX_ABANDONED_BY_CHANCE
                    self._n_probes = N_PROBES_BY_CHANCE
                return completion
            first_abandoned_at = min(first_abandoned_at, time.monotonic())
            attempt_s = time.monotonic() - sent_at
            spent_s += attempt_s
            if not lacks_probes and self._is_enough(n_attempts, spent_s):
                break
            if lacks_probes and self._is_enough(n_attempts + 1, spent_s + attempt_s):
                await self._require_answers(prompt, self._n_probes, first_abandoned_at)
                lacks_probes = False
        if not is_control:  # A replica may have frozen since the first series.
            await self._require_answers(prompt, N_PROBES, first_abandoned_at)
        return completion._replace(excerpt=f"{completion.excerpt} in {n_attempts} attempts")

    def _is_enough(self, n_attempts: int, seconds: float) -> bool:
        is_late = n_attempts > 1 and seconds > REPEAT_WITHIN_S
        return is_late or n_attempts >= self._max_abandoned

    async def _require_answers(self, prompt: Prompt, n_probes: int, since: float) -> None:
        """Send probes. Raises NotReady if one of any prompt has gone unanswered `since` then."""
        for _ in range(n_probes):
            if self._unanswered_at < since and not await self._probe(prompt.messages):
                self._unanswered_at = time.monotonic()
            if self._unanswered_at >= since:
                raise NotReady(
                    f"{self._name} leaves some requests unanswered, even with a small token "
                    "limit; check whether one of its replicas is frozen or overloaded"
                )
