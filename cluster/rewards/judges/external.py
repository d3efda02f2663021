"""A judge that generates its verdicts on an OpenAI-compatible server.

Only a clear final verdict becomes a number. Equal prompts share one request, which is cancelled
when no call waits for it.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import time
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from cluster.config.given import is_given
from cluster.config.judges import JudgeConfig
from cluster.data.media import has_media
from cluster.errors import DeadlineExceeded, NotReady, RewardError, ScoringFailed, TooLong
from cluster.rewards.capacity import QUICK_SHARE, Capacity
from cluster.rewards.judges.client import Completion, JudgeClient, RecordUsage, blame_config
from cluster.rewards.judges.defaults import apply_defaults
from cluster.rewards.judges.determinism import Determinism
from cluster.rewards.judges.label_tokens import LabelTokens
from cluster.rewards.judges.labels import read_logprobs
from cluster.rewards.judges.length_control import LengthControl
from cluster.rewards.judges.prompt import Prompt, PromptRenderer, with_neutral_image
from cluster.rewards.judges.reply_timer import (
    MAX_ABANDONED,
    MAX_ABANDONED_BY_CHANCE,
    REPEAT_WITHIN_S,
)
from cluster.rewards.judges.reply_tokens import find_verdict_token
from cluster.rewards.judges.trial import make_trial_prompt
from cluster.rewards.judges.verdict import JudgeCall, Rating, Result, VerdictParser

N_CONTROLS = 3
"""How many prompts must all fail before the judge is blamed. One may fail by chance."""
MIN_RECURRENCES = 3
"""How often an unknown finish reason must recur after the control to blame the sample."""
DOUBT_VERDICTS = 64
"""Once a prompt has recovered from an unknown finish reason, the server may give such reasons at
random. They then blame no sample until this many further verdicts have arrived."""


class _NoVerdict(NamedTuple):
    """Why a prompt got no verdict, and whether a passing fault of the server could explain it."""

    message: str
    may_be_outage: bool
    must_recur: bool = False


@dataclass(slots=True)
class _Request:
    task: asyncio.Task[Result]
    waiters: int = 0


class ExternalBackend:
    """Asks one server for verdicts, and caches them. Raises ConfigError without its API key.

    `default_maximum` limits the requests in flight if the config has no `concurrency`.
    """

    def __init__(
        self,
        config: JudgeConfig,
        renderer: PromptRenderer,
        count: RecordUsage,
        default_maximum: int,
    ) -> None:
        is_strict = is_given(config, "timeout_s")
        has_given_attempts = is_given(config, "attempts")
        self.capacity = _create_capacity(config, default_maximum)
        self._config = config = apply_defaults(config)
        self._renderer, self._parser = renderer, VerdictParser(config)
        self._client = JudgeClient(config, self._parser.schema, count, self.capacity, is_strict)
        self._requests: dict[bytes, _Request] = {}
        self._cache: OrderedDict[bytes, float] = OrderedDict()
        self._controls: deque[Prompt] = deque(maxlen=N_CONTROLS)
        is_greedy = (config.options or {}).get("temperature") == 0
        self._determinism = Determinism(is_possible=is_greedy and not has_given_attempts)
        self._n_doubting = 0
        self._max_abandoned = MAX_ABANDONED
        self._label_tokens = LabelTokens(config, count)
        make_trial = partial(make_trial_prompt, config, {})
        self._length_control = LengthControl(self._send_once, make_trial)

    @property
    def last_failure(self) -> str:
        """Why the latest request is being retried, or ""."""
        return self._client.last_failure

    async def check(self) -> None:
        """Raise ConfigError if the server is up and writes a numeric label as several tokens."""
        if self._config.logprobs:
            await self._label_tokens.check_numbers()

    async def fetch_token_counter(self, call: JudgeCall) -> None:
        """Return None, because only the server has the tokenizer."""

    async def fetch_variables(self, call: JudgeCall) -> Mapping[str, Any]:
        return {}

    async def judge(self, prompts: Sequence[Prompt], call: JudgeCall) -> list[Result]:
        with ExitStack() as stack:
            tasks = [stack.enter_context(self._share_request(prompt)) for prompt in prompts]
            timeout = None if call.deadline is None else max(0.0, call.deadline - time.monotonic())
            await asyncio.wait(set(tasks), timeout=timeout)
            late = make_late_error(self.last_failure)
            return [task.result() if task.done() else late for task in tasks]

    @contextmanager
    def _share_request(self, prompt: Prompt) -> Iterator[asyncio.Task[Result]]:
        """Yield the task that judges `prompt`, shared among all calls with that prompt.

        The task is cancelled when the last call that waits for it exits.
        """
        key = hashlib.sha256(ascii(prompt.messages).encode()).digest()
        request = self._requests.get(key)
        if request is None or request.task.done():
            # Without an empty context, Serve would cancel the task with the call that started it.
            task = asyncio.create_task(self._judge(key, prompt), context=Context())
            request = self._requests[key] = _Request(task)
        request.waiters += 1
        try:
            yield request.task
        finally:
            request.waiters -= 1
            if not request.waiters:
                request.task.cancel()
                if self._requests.get(key) is request:
                    del self._requests[key]

    async def _judge(self, key: bytes, prompt: Prompt) -> Result:
        if key in self._cache:
            self._cache.move_to_end(key)
            return self._cache[key]
        try:
            async with self._client.acquire_slot():
                verdict = await self._judge_with_controls(prompt)
        except RewardError as error:
            return error
        if isinstance(verdict, RewardError):
            return verdict
        self._cache[key] = verdict
        if len(self._cache) > self._config.cache:
            self._cache.popitem(last=False)
        return verdict

    async def _judge_with_controls(self, prompt: Prompt) -> Result:
        """Return the verdict, or an error for which a control has tested who is at fault."""
        try:
            verdict = await self._request_verdict(prompt)
        except TooLong as overflow:
            return await self._length_control.blame(prompt, overflow)
        if isinstance(verdict, Completion):
            return await self._blame_rejection(prompt, verdict.excerpt)
        if isinstance(verdict, _NoVerdict):
            error = await self._blame_missing_verdict(prompt, verdict)
            if verdict.must_recur and error.sample_fault:
                return await self._confirm(prompt, error)
            return error
        return verdict

    async def _confirm(self, prompt: Prompt, error: RewardError) -> Result:
        """Ask again, because a fault of the server may have ended before the control."""
        for _ in range(0, MIN_RECURRENCES, self._config.attempts):
            verdict = await self._request_verdict(prompt)
            if not isinstance(verdict, _NoVerdict | Completion):
                self._n_doubting = DOUBT_VERDICTS
                return verdict
        if self._n_doubting:
            return NotReady(
                f"{error.message}; other prompts end in that way at times, so check the judge "
                "server's log"
            )
        return error

    async def _send_once(self, prompt: Prompt, is_repeated: bool = False) -> Completion:
        deadline = time.monotonic() + self._config.timeout_s
        return await self._client.complete(prompt.messages, deadline, is_repeated)

    async def _send_until_ended(self, prompt: Prompt) -> Completion:
        """Send a prompt again if its reply does not end, because a request may also get lost."""
        began = time.monotonic()
        for n_attempts in itertools.count(1):
            completion = await self._send_once(prompt, is_repeated=n_attempts > 1)
            if not completion.is_abandoned:
                if n_attempts > 1:
                    self._max_abandoned = MAX_ABANDONED_BY_CHANCE
                return completion
            is_late = n_attempts > 1 and time.monotonic() > began + REPEAT_WITHIN_S
            if is_late or n_attempts >= self._max_abandoned:
                break
        return completion._replace(excerpt=f"{completion.excerpt} in {n_attempts} attempts")

    async def _request_verdict(self, prompt: Prompt) -> float | _NoVerdict | Completion:
        """Ask the judge until a reply contains a verdict, at most `judge.attempts` times.

        Returns:
            The reward, the reason why no reply contains a verdict, or the server's rejection.

        Raises:
            RewardError: A request failed, or the score is above the configured range.
        """
        was_unexplained = False
        previous = None
        for n_attempts in range(1, self._config.attempts + 1):
            completion = await self._send_until_ended(prompt)
            if completion.is_rejected:
                return completion
            if completion.is_abandoned:
                message = (
                    f"the judge's reply was {completion.excerpt}. "
                    "Check the judge's token limit and judge.timeout_s"
                )
                return _NoVerdict(message, may_be_outage=True)
            self._determinism.note(previous, completion)
            previous = completion
            verdict = self._parser.parse(completion.text, prompt.quotable)
            if verdict is not None and self._config.logprobs:
                verdict = await self._weigh(completion)
            if verdict is not None:
                self._note_judged(prompt, n_attempts)
                if was_unexplained:
                    self._n_doubting = DOUBT_VERDICTS
                self._length_control.note_fit(prompt)
                if self._config.compare:
                    parts = getattr(verdict, "parts", {})
                    return Rating(verdict, parts, n_tokens=completion.prompt_tokens)
                return verdict
            was_unexplained |= completion.is_unexplained
            if completion.is_cut_off and self._determinism.predict_recurrence():
                break
        if completion.server_fault:
            raise NotReady(
                f"{self._client.name} did not complete its reply: {completion.excerpt}; retry, "
                "and check the judge server's log if this continues"
            )
        if self._parser.exceeds_range(completion.text, prompt.quotable):
            raise ScoringFailed(
                f"the judge's score is above judge.range in the reply {completion.excerpt}; set "
                "the range to the scale that the prompt specifies"
            ).blame_sample(False)
        message = (
            f"the judge returned no verdict in {n_attempts} attempts; its last reply "
            f"was {completion.excerpt}. Check the judge's prompt, range and token limit"
        )
        return _NoVerdict(message, completion.is_unexplained, must_recur=completion.is_unexplained)

    def _note_judged(self, prompt: Prompt, n_attempts: int) -> None:
        """Keep a prompt as a control. One that needed several attempts is likely to fail again."""
        self._n_doubting = max(0, self._n_doubting - 1)
        is_new = all(control.messages != prompt.messages for control in self._controls)
        if is_new and (n_attempts == 1 or not self._controls):
            self._controls.appendleft(prompt)

    async def _weigh(self, completion: Completion) -> float:
        """Return the labels' expected value at the verdict's token. Raises ConfigError."""
        place = find_verdict_token(completion.logprobs, *self._parser.locate(completion.text))
        value, unseen = read_logprobs(place, self._config)
        for spelling in unseen:
            await self._label_tokens.require_single(spelling)
        return value

    async def _blame_missing_verdict(self, prompt: Prompt, failure: _NoVerdict) -> RewardError:
        """Return the error for a prompt without a verdict. It is at fault if others get one."""
        try:
            if await self._can_rate_any(self._list_controls(prompt)):
                return ScoringFailed(failure.message).blame_sample()
        except RewardError as error:
            if error.retryable:
                return error
        if failure.may_be_outage:
            return NotReady(f"{failure.message}; other prompts fail too, so check its server's log")
        return ScoringFailed(failure.message).blame_sample(False)

    async def _blame_rejection(self, prompt: Prompt, rejection: str) -> RewardError:
        """Return the error for a rejected prompt, which is at fault if the judge rates another.

        The control has an image if the prompt has one, because a judge may take only text.
        """

        def add_image(control: Prompt) -> Prompt:
            has_accepted_image = self._controls and has_media(control.messages)
            return control if has_accepted_image else with_neutral_image(control)

        try:
            controls = self._list_controls(prompt)
            if has_media(prompt.messages):
                controls = [*map(add_image, controls)]
            if await self._can_rate_any(controls):
                return ScoringFailed(
                    f"{rejection}; the judge rates other prompts, so correct this sample or "
                    "configure a substitute reward for failed samples"
                ).blame_sample()
        except RewardError as error:
            if error.retryable:
                return error
        return blame_config(rejection)

    def _list_controls(self, prompt: Prompt) -> list[Prompt]:
        """Return the latest prompts that got a verdict, or else one with a neutral response."""
        return list(self._controls) or [self._renderer.render_neutral(prompt)]

    async def _can_rate_any(self, controls: Sequence[Prompt]) -> bool:
        for control in controls:
            verdict = await self._request_verdict(control)
            if not isinstance(verdict, _NoVerdict):
                return not isinstance(verdict, Completion)  # A rejection is not due to chance.
        return False


def make_late_error(last_failure: str) -> DeadlineExceeded:
    """Return the error at a call's deadline, with the reason why requests are being retried."""
    message = "the deadline passed before the judge replied; give the scoring call a longer timeout"
    return DeadlineExceeded(f"{message}. So far, {last_failure}" if last_failure else message)


def _create_capacity(config: JudgeConfig, default_maximum: int) -> Capacity:
    maximum = config.concurrency
    if not is_given(config, "concurrency"):
        maximum = max(maximum, default_maximum)
    # Without a hard limit, any reply within `timeout_s` is quick enough to send more.
    is_strict = is_given(config, "timeout_s")
    timeout_s = config.timeout_s if is_strict else config.timeout_s / QUICK_SHARE
    return Capacity(config.concurrency, maximum, timeout_s)
