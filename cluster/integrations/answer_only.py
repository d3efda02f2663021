"""Finds out whether a hook's service rates only answers, and warns if a hook cannot find them.

Only for such a service does a hook restore the reasoning tags that its trainer has dropped. Other
services get the trainer's text.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from cluster.data.converter import Reading
from cluster.data.response import Response, parse_response, split_reasoning
from cluster.data.results import catch_invalid
from cluster.errors import DeadlineExceeded, InvalidInput, NotReady, RewardError
from cluster.forks import ForkSafeLock
from cluster.integrations.service import HookService
from cluster.serving.client.contract import PROBE_TIMEOUT_S, Client
from cluster.serving.client.http.response import MissingRoute
from cluster.serving.reward_state import request_reward_state

logger = logging.getLogger(__name__)

SETTING_TTL_S = 30.0
NAME_THE_POLICY = "set REWARD_CLUSTER_POLICY to the policy's Hub name or folder"


@dataclass(slots=True)
class _Known:
    answer_only: bool | None = None
    asked_at: float = -math.inf
    check_at: float = -math.inf
    lock: ForkSafeLock = field(default_factory=ForkSafeLock)


_services: WeakKeyDictionary[Any, _Known] = WeakKeyDictionary()
_warned: dict[str, object] = {}


def fetch_answer_only(scorer: Any) -> bool | None:
    """Return whether a model of `scorer` has `answer_only`, or None if it does not say.

    The first call waits for the service as scoring would. Later failures leave the last answer.

    Args:
        scorer: A `HookService`, a client, an `OfflineScorer`, or anything else that scores.

    Raises:
        RewardError: The service did not respond within the client's patience.
    """
    if not isinstance(scorer, HookService | Client):
        return _request(scorer)
    known = _services.setdefault(scorer, _Known())
    with known.lock:
        if time.monotonic() >= known.asked_at + SETTING_TTL_S:
            _refresh(known, scorer)
        return known.answer_only


def needs_reasoning_tags(service: HookService) -> bool:
    """Return whether to restore tags that a trainer has dropped, and warn if that is unknown."""
    answer_only = fetch_answer_only(service)
    if answer_only is None:
        cause = "the service has not said whether it has that setting"
        remedy = (
            "start the trainer once `reward-cluster status` shows that every model is ready, and "
            "upgrade the service if it is older than 0.8.0"
        )
        warn_about_reasoning(cause, remedy)
    return bool(answer_only)


def _refresh(known: _Known, scorer: HookService | Client) -> None:
    if isinstance(scorer, HookService) and scorer._client is None:
        scorer.score([])  # This connects, and sends nothing.
    answer_only = None
    try:
        answer_only = _request(scorer)
    except RewardError as error:
        is_first = known.asked_at == -math.inf
        if is_first and _is_outage(error):
            _wait_for_model(scorer)
            with suppress(RewardError):
                answer_only = _request(scorer)
    if answer_only is not None:
        known.answer_only = answer_only
    known.asked_at = time.monotonic()


def _request(scorer: Any) -> bool | None:
    client = scorer._client if isinstance(scorer, HookService) else scorer
    if not isinstance(client, Client):
        info = getattr(client, "info", None)
        return getattr(info, "answer_only", None)
    own = client.model().answer_only
    if own is not False:
        return own
    return request_reward_state(client, PROBE_TIMEOUT_S).apps_answer_only


def _is_outage(error: RewardError) -> bool:
    has_no_route = isinstance(error.__cause__, MissingRoute)
    return isinstance(error, NotReady | DeadlineExceeded) and not has_no_route


def _wait_for_model(scorer: HookService | Client) -> None:
    """Request a raw reward, which starts a replica if necessary, and is in no history."""
    client = scorer._client if isinstance(scorer, HookService) else scorer
    assert client is not None
    logger.warning("Waiting for the reward service, to learn whether it has `answer_only`.")
    with suppress(InvalidInput):  # The service has no model.
        [result] = client.score([("Hi", "Hello.")], rewards=[])
        if isinstance(result, RewardError) and _is_outage(result):
            raise result


def warn_about_reasoning(cause: str, remedy: str) -> None:
    """Log, once per cause, that reasoning may pass for an answer."""
    mark = object()
    if _warned.setdefault(cause, mark) is mark:  # Some trainers call from many threads.
        logger.warning(
            "With `answer_only`, reasoning may be rated as the answer, and get no substitute if it "
            "is cut off, because %s. If the policy reasons, %s.",
            *(cause, remedy),
        )


def check_unmarked(service: Any, chats: Sequence[Any], cause: str, remedy: str) -> None:
    """Warn if a response shows no reasoning, and the service that scored it has `answer_only`."""
    if _claim_check(service, chats):
        _check(service, cause, remedy)


async def check_unmarked_async(service: Any, chats: Sequence[Any], cause: str, remedy: str) -> None:
    """Warn like `check_unmarked`, without blocking the event loop."""
    if _claim_check(service, chats):
        await asyncio.to_thread(_check, service, cause, remedy)


def _claim_check(service: Any, chats: Sequence[Any]) -> bool:
    """Return whether this call is to ask the service, which only one call does."""
    known = _Known()
    if isinstance(service, HookService | Client):
        known = _services.setdefault(service, known)
    if time.monotonic() < known.check_at or not any(map(_is_unmarked, chats)):
        return False
    known.check_at = math.inf
    return True


def _check(service: Any, cause: str, remedy: str) -> None:
    try:
        if _request(service):
            warn_about_reasoning(cause, remedy)
    except RewardError:
        _services[service].check_at = time.monotonic() + SETTING_TTL_S


def _is_unmarked(chat: Any) -> bool:
    """Return whether a response shows no reasoning, so that all of it counts as the answer."""
    if isinstance(chat, InvalidInput):
        return False
    if isinstance(chat, Reading):
        chat = chat.to_conversation()
    response = catch_invalid(parse_response, chat)
    if not isinstance(response, Response):
        return False
    return split_reasoning(response.full_text).reasoning is None
