"""An LLM judge: a language model behind an OpenAI-compatible server gives the reward.

Only a clear final verdict becomes a number. Equal prompts share one request, which is cancelled
when no call waits for it.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import time
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import Context
from dataclasses import dataclass

from cluster.data.response import Response
from cluster.errors import ConfigError, DeadlineExceeded, NotReady, RewardError, ScoringFailed
from cluster.judge_config import JudgeConfig
from cluster.rewards.judge_client import JudgeClient, RecordUsage
from cluster.rewards.judge_prompt import Prompt, PromptRenderer, compile_prompt_template
from cluster.rewards.judge_verdict import VerdictParser, compile_verdict_pattern

Result = float | RewardError


@dataclass(slots=True)
class _Request:
    task: asyncio.Task[Result]
    waiters: int = 0


class Judge:
    """Scores responses with one LLM judge and caches its verdicts. Use it from one event loop.

    Args:
        config: The judge's settings.
        count: A metrics callback that gets the numbers of prompt and completion tokens per reply.

    Raises:
        ConfigError: The API key, the prompt template or the regex for the verdict is unusable.
    """

    def __init__(self, config: JudgeConfig, count: RecordUsage = lambda _, __: None) -> None:
        self._config = config
        self._renderer, self._parser = PromptRenderer(config), VerdictParser(config)
        self._client = JudgeClient(config, self._parser.schema, count)
        self._requests: dict[bytes, _Request] = {}
        self._cache: OrderedDict[bytes, float] = OrderedDict()
        self._last_judged: Prompt | None = None

    async def results(self, responses: Sequence[Response], deadline: float | None) -> list[Result]:
        """Return a reward or an error for each response.

        `deadline` is a `time.monotonic` value, or None for no deadline.
        """
        with ExitStack() as stack:
            rows: list[list[asyncio.Task[Result]] | RewardError] = []
            for response in responses:
                try:
                    prompts = self._renderer.render(response)
                except RewardError as error:
                    rows.append(error)
                else:
                    rows.append(
                        [stack.enter_context(self._share_request(p, response)) for p in prompts]
                    )
            if tasks := {task for row in rows if isinstance(row, list) for task in row}:
                timeout = None if deadline is None else max(0.0, deadline - time.monotonic())
                await asyncio.wait(tasks, timeout=timeout)
            return [row if isinstance(row, RewardError) else _combine_verdicts(row) for row in rows]

    @contextmanager
    def _share_request(self, prompt: Prompt, response: Response) -> Iterator[asyncio.Task[Result]]:
        """Yield the task that judges `prompt`, shared among all calls with that prompt.

        The task is cancelled when the last call that waits for it exits.
        """
        key = hashlib.sha256(prompt.text.encode(errors="surrogatepass")).digest()
        request = self._requests.get(key)
        if request is None or request.task.done():
            # Without an empty context, Serve would cancel the task with the call that started it.
            task = asyncio.create_task(self._judge(key, prompt, response), context=Context())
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

    async def _judge(self, key: bytes, prompt: Prompt, response: Response) -> Result:
        if key in self._cache:
            self._cache.move_to_end(key)
            return self._cache[key]
        try:
            async with self._client.acquire_slot():
                verdict = await self._request_verdict(prompt)
                if isinstance(verdict, ScoringFailed):
                    return verdict.blame_sample(await self._can_rate_control(response))
        except RewardError as error:
            return error
        self._cache[key] = verdict
        if len(self._cache) > self._config.cache:
            self._cache.popitem(last=False)
        return verdict

    async def _request_verdict(self, prompt: Prompt) -> float | ScoringFailed:
        """Ask the judge until a reply contains a verdict, at most `judge.attempts` times.

        Returns:
            The reward, or ScoringFailed if no reply contains a verdict.

        Raises:
            RewardError: A request failed, or the score is above the configured range.
        """
        deadline = time.monotonic() + self._config.timeout_s
        for _ in range(self._config.attempts):
            completion = await self._client.complete(prompt.text, deadline)
            verdict = self._parser.parse(completion.text, prompt.quotable)
            if verdict is not None:
                self._last_judged = prompt
                return verdict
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
        return ScoringFailed(
            f"the judge returned no verdict in {self._config.attempts} attempts; its last reply "
            f"was {completion.excerpt}. Check the judge's prompt, range and token limit"
        )

    async def _can_rate_control(self, response: Response) -> bool:
        """Return whether the judge works, by asking it to rate a response other than `response`.

        This is called after the judge gave no verdict for `response`. If it can rate the other one,
        the failure is blamed on `response` rather than on the judge.
        """
        neutral = Response(response.messages, "I do not know.", response.fields)
        try:
            control = self._last_judged or self._renderer.render(neutral)[0]
            return not isinstance(await self._request_verdict(control), RewardError)
        except RewardError:
            return False


def _combine_verdicts(tasks: Sequence[asyncio.Task[Result]]) -> Result:
    """Return a response's reward, or an error, from its judge requests.

    A pairwise judge makes two requests, one for each order, and the reward is the mean win rate.
    """
    if not all(task.done() for task in tasks):
        return DeadlineExceeded(
            "the deadline passed before the judge replied; give the scoring call a longer timeout"
        )
    results = [task.result() for task in tasks]
    if errors := [result for result in results if isinstance(result, RewardError)]:
        return min(errors, key=lambda error: error.sample_fault)
    first, *swapped = (result for result in results if not isinstance(result, RewardError))
    return (first + 1 - swapped[0]) / 2 if swapped else first


def find_judge_problems(config: JudgeConfig) -> Iterator[str]:
    """Yield a message for each invalid setting of a judge."""
    if not re.fullmatch(r"https?://[^\s/?#@]+(/[^\s#]*)?", config.url):
        # The value is not printed, because a rejected URL may contain a password.
        yield "judge.url must be a URL such as https://host:8000/v1, without credentials"
    if config.key_header and not re.fullmatch(r"[A-Za-z0-9_-]+", config.key_header):
        yield "judge.key_header must be the name of an HTTP header, such as api-key"
    if (config.options or {}).get("stream"):
        yield "judge.options.stream is not supported; remove it"
    low, high = config.range
    if low >= high:
        yield f"judge.range must be [low, high] with low < high, got [{low:g}, {high:g}]"
    yield from _find_label_problems(config)
    yield from _find_rubric_problems(config)
    for check in (compile_prompt_template, compile_verdict_pattern):
        try:
            check(config)
        except ConfigError as error:
            yield error.message


def _find_label_problems(config: JudgeConfig) -> Iterator[str]:
    if config.labels is None:
        return
    if len({label.lower() for label in config.labels}) < max(2, len(config.labels)):
        yield "judge.labels needs at least two labels, which must differ in more than case"
    if config.prompt is None:
        yield (
            "judge.labels requires a judge.prompt that tells the judge to reply with one of the "
            "labels"
        )
    if config.rubric:
        yield "judge.rubric and judge.labels are mutually exclusive; remove one"
    if config.against and not all(0 <= share <= 1 for share in config.labels.values()):
        yield (
            "with judge.against, each value in judge.labels is the first response's win rate and "
            "must be from 0 to 1"
        )


def _find_rubric_problems(config: JudgeConfig) -> Iterator[str]:
    if config.rubric is None:
        return
    if not config.rubric:
        yield "judge.rubric must have at least one criterion"
    if config.against or config.pattern:
        other = "against" if config.against else "pattern"
        yield f"judge.rubric and judge.{other} are mutually exclusive; remove one"
    for name, criterion in config.rubric.items():
        low, high = criterion.range
        if low >= high:
            yield (
                f"judge.rubric.{name}.range must be [worst, best] with worst < best, got [{low:g}, "
                f"{high:g}]"
            )
        if not name.isidentifier() or name == "reason":
            yield (
                f"invalid criterion name {name!r:.60} in judge.rubric; a name consists of letters, "
                "digits and underscores, cannot start with a digit, and cannot be `reason`"
            )
