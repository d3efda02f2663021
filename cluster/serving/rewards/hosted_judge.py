"""A hosted judge: a model on an application's replicas, whose label logits give the verdict."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import Context
from dataclasses import replace
from typing import Any

from cluster.calls.deadline import is_past
from cluster.calls.options import CallOptions
from cluster.checkpoint.heads.known_heads import JUDGE_HEAD
from cluster.config.judges import JudgeConfig
from cluster.data.judge_input import JudgeInput
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ConfigError, DeadlineExceeded, InvalidInput, RewardError
from cluster.rewards.judge import make_judge_changed_error
from cluster.rewards.judges.client import RecordUsage
from cluster.rewards.judges.defaults import apply_defaults
from cluster.rewards.judges.labels import weigh_labels
from cluster.rewards.judges.prompt import Prompt, PromptRenderer
from cluster.rewards.judges.tasks import CountTokens
from cluster.rewards.judges.trial import make_trial_prompt
from cluster.rewards.judges.verdict import JudgeCall, Rating, Result
from cluster.serving.rewards.judge_labels import (
    LOW_LABEL_MASS,
    describe_low_mass,
    fetch_label_mass,
    find_misplaced_verdict,
)
from cluster.serving.scoring.call import feed_at_once
from cluster.serving.scoring.components.app_scorers import AppScorers
from cluster.serving.scoring.waits import MODEL, waits
from cluster.types import Score

logger = logging.getLogger("ray.serve.reward_cluster")

STARTUP_TIMEOUT_S = 1800.0
"""The longest that `Rewards` waits at startup for a judge's model to be downloaded and loaded."""
POLL_INTERVAL_S = 10.0
TOKENIZER_TIMEOUT_S = 60.0
_STARTING = ("NOT_STARTED", "DEPLOYING")


class HostedBackend:
    """Computes a judge's verdicts with the model of the application `app`.

    Args:
        config: The judge's settings.
        app: The name of the application.
        scorers: Connects to it.
        count: A metrics callback that gets the number of tokens in each batch of prompts.
        fetch_mass: Measures the label mass on a replica.
    """

    def __init__(
        self,
        config: JudgeConfig,
        app: str,
        scorers: AppScorers,
        count: RecordUsage,
        fetch_mass: Callable[..., Awaitable[tuple[float, int, float] | None]] = fetch_label_mass,
    ) -> None:
        self._config = apply_defaults(config)
        self._renderer = PromptRenderer(config)
        self._app = app
        self._scorers = scorers
        self._count = count
        self._fetch_mass = fetch_mass
        self._labels = self._config.labels or {}
        self._placed: dict[str, tuple[JudgeConfig, list[str]]] = {}
        self._mass_check: asyncio.Task[ConfigError | None] | None = None
        self._mass_origin = ("", "", "")

    async def check(self) -> None:
        """Score one input as soon as the model has loaded. Raises ConfigError if that cannot work.

        An application that is missing or down is no error, so that the other rewards can start.
        """
        end = time.monotonic() + STARTUP_TIMEOUT_S
        give_up = time.monotonic() + TOKENIZER_TIMEOUT_S
        while True:
            started = time.monotonic()
            call = JudgeCall(started + POLL_INTERVAL_S)
            [result] = await self.judge([self._renderer.render_outline()], call)
            if isinstance(result, ConfigError):
                raise result
            if not isinstance(result, RewardError) or result.http_status < 500:
                return
            status = await self._scorers.fetch_status(self._app)
            if status in _STARTING:  # Afterwards, this process still has to load the tokenizer.
                give_up = min(end, time.monotonic() + TOKENIZER_TIMEOUT_S)
            if status not in (*_STARTING, "RUNNING") or started > give_up:
                logger.warning("The judge is not checked until its first use: %s", result)
                return
            await asyncio.sleep(1)

    async def fetch_variables(self, call: JudgeCall) -> Mapping[str, Any]:
        encoder = await self._get_encoder(call)
        return build_token_functions(encoder, self._renderer)

    async def fetch_token_counter(self, call: JudgeCall) -> CountTokens | None:
        if not (self._config.criteria or self._config.compare):
            return None
        # No replica sees an input that is rejected here, so none would report a new limit.
        encoder = await self._get_confirmed_encoder(call)
        config, _ = await self._place_labels(encoder, call)

        def count_tokens(prompt: Prompt) -> int | RewardError:
            if is_past(call.deadline):
                raise DeadlineExceeded(
                    "the deadline passed before the judge's input was tokenized; allow a longer one"
                )
            [encoded] = encoder.encode_all([to_input(config, self._renderer, prompt)])
            return encoded if isinstance(encoded, RewardError) else encoded.n_tokens

        return count_tokens

    async def judge(self, prompts: Sequence[Prompt], call: JudgeCall) -> list[Result]:
        options = CallOptions(call.priority, call.deadline, call.job, job_name=call.job_name)
        options.patience.seconds = call.patience_s
        try:
            scorer = await self._scorers.get(self._app)
            encoder = await self._get_encoder(call)
            config, tokens = await self._place_labels(encoder, call)
            inputs = {i: to_input(config, self._renderer, p) for i, p in enumerate(prompts)}
            scores = await scorer.score(len(inputs), feed_at_once(inputs), options)
            if await self._get_encoder(call) is not encoder:
                raise make_judge_changed_error()
        except RewardError as error:
            return [error] * len(prompts)
        scored = next((score for score in scores if isinstance(score, Score)), None)
        if scored and tokens:
            misplaced = await self._check_mass(scored, encoder)
            if misplaced:
                return [misplaced] * len(prompts)
        self._count(sum(score.n_tokens for score in scores if isinstance(score, Score)), 0)
        return [
            self._read(score, tokens) if isinstance(score, Score) else score for score in scores
        ]

    async def _get_encoder(self, call: JudgeCall) -> ChatEncoder:
        scorer = await self._scorers.get(self._app)
        async with waits.watch([(self._app, MODEL)], call.patience_s):
            return await scorer.encoder.get(call.deadline)

    async def _get_confirmed_encoder(self, call: JudgeCall) -> ChatEncoder:
        scorer = await self._scorers.get(self._app)
        async with waits.watch([(self._app, MODEL)], call.patience_s):
            return await scorer.encoder.get_confirmed(call.deadline)

    async def _place_labels(
        self, encoder: ChatEncoder, call: JudgeCall
    ) -> tuple[JudgeConfig, list[str]]:
        if encoder.fingerprint not in self._placed:
            try:
                placed = place_labels(self._config, self._renderer, encoder)
            except ConfigError:
                # Nothing else would notice that the application now serves another model.
                if await self._get_confirmed_encoder(call) is encoder:
                    raise
                raise make_judge_changed_error() from None
            self._placed = {encoder.fingerprint: placed}
        return self._placed[encoder.fingerprint]

    async def _check_mass(self, score: Score, encoder: ChatEncoder) -> ConfigError | None:
        """Measure the label mass once per model, and after an error once per revision."""
        task = self._mass_check
        model, revision, settings = self._mass_origin
        is_same_model = (model, score.revision, settings) == score.origin
        has_failed = task is not None and task.done() and task.result() is not None
        may_be_fixed = has_failed and revision != score.revision
        if task is None or not is_same_model or may_be_fixed:
            # In the request's context, Serve would cancel the task together with the request.
            task = asyncio.create_task(self._measure_mass(encoder), context=Context())
            self._mass_check = task
            self._mass_origin = score.origin
        return await asyncio.shield(task)

    async def _measure_mass(self, encoder: ChatEncoder) -> ConfigError | None:
        config, tokens = place_labels(self._config, self._renderer, encoder)
        try:
            prompt = make_trial_prompt(config, build_token_functions(encoder, self._renderer))
            judge_input: Any = to_input(config, self._renderer, prompt)
            encoding = encoder.encode(judge_input)
        except InvalidInput as error:
            logger.warning("The judge's label mass cannot be measured on a test chat: %s", error)
            return None
        found = await self._fetch_mass(self._app, encoding, tokens)
        if found is None:
            return None
        mass, top_id, top_probability = found
        [top_token] = encoder.decode_tokens([top_id])
        misplaced = find_misplaced_verdict(config, mass, top_token, top_probability)
        if mass < LOW_LABEL_MASS and not misplaced:
            logger.warning("The judge's labels %s.", describe_low_mass(config, mass, top_token))
        return misplaced

    def _read(self, score: Score, tokens: Sequence[str]) -> Result:
        model = score.origin
        logits = score.objectives
        is_judge = bool(logits) and logits.keys() <= JUDGE_HEAD.tokens.keys()
        if not tokens and is_judge:
            return ConfigError(
                f"the model of application {self._app!r} returns the logits of labels; set "
                "judge.labels to those that the prompt asks for"
            )
        if not tokens:
            return Rating(score.reward, {}, model, score.n_tokens)
        missing = [token for token in tokens if token not in logits]
        if missing:
            remedy = (
                "choose labels among Yes, No, True, False, A to E and the digits, or list yours "
                "under `tokens` and `objectives` in a head file"
                if is_judge
                else "serve a chat model there, with `engine.head: judge`"
            )
            return ConfigError(
                f"the model of application {self._app!r} does not return the logit of the token "
                f"{missing[0]!r}; {remedy}"
            )
        values = list(self._labels.values())
        verdict = weigh_labels([logits[token] for token in tokens], values, self._config.logits)
        return Rating(verdict, {}, model, score.n_tokens)


def place_labels(
    config: JudgeConfig, renderer: PromptRenderer, encoder: ChatEncoder
) -> tuple[JudgeConfig, list[str]]:
    """Return the settings with the prefill that this model needs, and the labels' tokens."""
    outline = to_input(config, renderer, renderer.render_outline())
    prefill, tokens = encoder.place_labels(outline, list(config.labels or ()))
    return replace(config, prefill=prefill), tokens


def to_input(config: JudgeConfig, renderer: PromptRenderer, prompt: Prompt) -> JudgeInput:
    """Return a prompt in the form that the encoder of a hosted judge's model takes."""
    if config.chat_template:
        return JudgeInput(prompt.messages, config.generation_prompt, config.prefill)
    text = "".join(message["content"] for message in prompt.messages)
    return JudgeInput(text, False, config.prefill, renderer.frame.markers)


def build_token_functions(encoder: ChatEncoder, renderer: PromptRenderer) -> dict[str, Any]:
    """Return the functions with which a prompt can cut a text to a number of tokens."""
    return {
        "tokenize": lambda text: encoder.tokenize_with_special_tokens(str(text)),
        "detokenize": lambda ids: renderer.frame.escape(encoder.decode_text(ids)),
    }
