"""Decides whether a hook restores the reasoning tags that its trainer has dropped, or warns.

For a model with `answer_only`, a hook restores all of them. In a service without a reward model, it
restores those without which the answer would be misread. Other services get the trainer's text.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from cluster.data.converter import BUILT_IN, Converter
from cluster.data.response import split_reasoning
from cluster.errors import DeadlineExceeded, InvalidInput, NotReady, RewardError
from cluster.forks import ForkSafeLock
from cluster.integrations.dropped_tags import (
    has_droppable_tags,
    is_misread,
    read_response,
    shows_droppable_tags,
)
from cluster.integrations.readers import Readers, request_listed_readers, request_readers
from cluster.integrations.service import HookService
from cluster.serving.client.contract import Client
from cluster.serving.client.http.response import MissingRoute

logger = logging.getLogger(__name__)

SETTING_TTL_S = 30.0
NAME_THE_POLICY = "set REWARD_CLUSTER_POLICY to the policy's Hub name or folder"
_SET_ANSWER_ONLY = "set `engine.answer_only` for the reward model"
_KEPT_TEXT = {
    Readers.MIXED: (
        "the trainer drops the reasoning tags, and hooks leave a reward model's input unchanged",
        _SET_ANSWER_ONLY,
    ),
    Readers.UNLISTED: (
        "the trainer drops the reasoning tags, and the service has not listed its rewards",
        "install the service's release of the client, with pydantic, and allow `/v1/reward_plan`",
    ),
}
"""The cause and the remedy for readers that may need the tags, but get the trainer's text."""

Chat = TypeVar("Chat")


@dataclass(slots=True)
class _Known:
    readers: Readers | None = None
    asked_at: float = -math.inf
    lock: ForkSafeLock = field(default_factory=ForkSafeLock)
    # The rest belongs to `check_unmarked`.
    check_at: float = -math.inf
    has_unmarked: bool = False
    has_evidence: bool = False
    awaits_evidence: bool = False
    is_checked: bool = False


_services: WeakKeyDictionary[Any, _Known] = WeakKeyDictionary()
_warned: dict[str, object] = {}


def fetch_readers(scorer: Any) -> Readers | None:
    """Return who reads the responses of `scorer`, or None if it does not report `answer_only`.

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
        return known.readers


def fetch_answer_only(scorer: Any) -> bool | None:
    """Return whether a model of `scorer` has `answer_only`. See `fetch_readers`."""
    readers = fetch_readers(scorer)
    return None if readers is None else readers is Readers.ANSWER_ONLY


def fetch_tag_readers(service: HookService) -> Readers | None:
    """Return the readers if `choose_chat` needs a chat with its tags, and warn if it is unknown."""
    readers = fetch_readers(service)
    if readers is None:
        cause = "the service has not said whether it has that setting"
        remedy = (
            "start the trainer once `reward-cluster status` shows that every model is ready, and "
            "upgrade the service if it is older than 0.8.0"
        )
        warn_about_reasoning(cause, remedy)
    return readers if needs_tags(readers) else None


def needs_tags(readers: Readers | None) -> bool:
    """Return whether a chat with its tags could still be sent, or cause a warning."""
    if readers in _KEPT_TEXT:
        cause, _ = _KEPT_TEXT[readers]
        return cause not in _warned
    return readers in (Readers.ANSWER_ONLY, Readers.NO_MODEL)


def choose_chat(scorer: Any, readers: Readers, sent: Chat, restored: Chat) -> Chat:
    """Return the chat to score: `sent`, which has the trainer's text, or `restored`."""
    if readers is Readers.ANSWER_ONLY:
        return restored
    if not is_misread(sent, restored, _get_converter(scorer)):
        return sent
    if readers is Readers.NO_MODEL:
        return restored
    _warn_once(readers, *_KEPT_TEXT[readers])
    return sent


@dataclass(frozen=True, slots=True)
class TagAttempt:
    """A context for an attempt to restore tags, whose failure is raised only under `answer_only`.

    A trainer's tokenizer or template may raise any exception.
    """

    readers: Readers
    policy_reasons: bool

    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> bool:
        if not isinstance(error, Exception) or self.readers is Readers.ANSWER_ONLY:
            return False
        if self.policy_reasons:
            cause = "the hook cannot read the token ids with the policy's tokenizer"
            warn_about_reasoning(cause, f"correct this error: {error!r:.300}", self.readers)
        return True


def _refresh(known: _Known, scorer: HookService | Client) -> None:
    if isinstance(scorer, HookService) and scorer._client is None:
        scorer.score([])  # This connects, and sends nothing.
    readers = None
    try:
        readers = _request(scorer)
    except RewardError as error:
        is_first = known.asked_at == -math.inf
        if is_first and _is_outage(error):
            readers = _request_after_outage(scorer)
    is_vaguer = readers is Readers.UNLISTED and known.readers is not Readers.ANSWER_ONLY
    if known.readers is None or not (readers is None or is_vaguer):
        known.readers = readers
    known.asked_at = time.monotonic()


def _request(scorer: Any) -> Readers | None:
    client = _get_client(scorer)
    if isinstance(client, Client):
        return request_readers(client)
    answer_only = getattr(getattr(client, "info", None), "answer_only", None)
    if answer_only is None:
        return None
    return Readers.ANSWER_ONLY if answer_only else Readers.WHOLE_TEXT


def _request_after_outage(scorer: HookService | Client) -> Readers | None:
    client = _get_client(scorer)
    _wait_for_model(client)
    with suppress(RewardError):
        return request_readers(client)
    listed = request_listed_readers(client)  # A hosted judge may have no replica yet.
    return listed if listed is Readers.NO_MODEL else None


def _get_client(scorer: Any) -> Any:
    return scorer._client if isinstance(scorer, HookService) else scorer


def _get_converter(scorer: Any) -> Converter:
    """Return the converter that reads the text which is passed to `scorer`, as far as is known."""
    own = scorer.converter if isinstance(scorer, HookService) else None
    return own or BUILT_IN


def _is_outage(error: RewardError) -> bool:
    has_no_route = isinstance(error.__cause__, MissingRoute)
    return isinstance(error, NotReady | DeadlineExceeded) and not has_no_route


def _wait_for_model(client: Client) -> None:
    """Request a raw reward, which starts a replica if necessary, and is in no history."""
    logger.warning("Waiting for the reward service, to learn whether it has `answer_only`.")
    with suppress(InvalidInput):  # The service has no model.
        [result] = client.score([("Hi", "Hello.")], rewards=[])
        if isinstance(result, RewardError) and _is_outage(result):
            raise result


def warn_about_reasoning(cause: str, remedy: str, readers: Readers = Readers.ANSWER_ONLY) -> None:
    """Log, once per cause, that a hook cannot restore the tags that `readers` need."""
    if readers is Readers.MIXED:
        remedy = f"{_SET_ANSWER_ONLY}, and {remedy}"
    _warn_once(readers, cause, remedy)


def _warn_once(readers: Readers, cause: str, remedy: str) -> None:
    mark = object()
    if _warned.setdefault(cause, mark) is not mark:  # Some trainers call from many threads.
        return
    if readers is Readers.ANSWER_ONLY:
        effect = (
            "With `answer_only`, reasoning may be rated as the answer, and get no substitute if it "
            "is cut off"
        )
    else:
        effect = "The policy's reasoning may be rated as the answer by rules and judges"
    logger.warning("%s, because %s. If the policy reasons, %s.", effect, cause, remedy)


def check_unmarked(service: Any, chats: Sequence[Any], cause: str, remedy: str) -> None:
    """Warn if a response shows no reasoning, and the service that scored it needs the tags.

    Without `answer_only`, that takes evidence that the policy reasons: the named policy's template,
    or another response.
    """
    if known := _claim_check(service, chats):
        _check(known, service, cause, remedy)


async def check_unmarked_async(service: Any, chats: Sequence[Any], cause: str, remedy: str) -> None:
    """Warn like `check_unmarked`, without blocking the event loop."""
    if known := _claim_check(service, chats):
        await asyncio.to_thread(_check, known, service, cause, remedy)


def _claim_check(service: Any, chats: Sequence[Any]) -> _Known | None:
    """Return what is known of the service if this call is to ask it, which only one call does."""
    known = _Known()
    if isinstance(service, HookService | Client):
        known = _services.setdefault(service, known)
    if known.is_checked:
        return None
    for response in filter(None, (read_response(chat, BUILT_IN) for chat in chats)):
        known.has_unmarked |= split_reasoning(response.full_text).reasoning is None
        known.has_evidence |= shows_droppable_tags(response)
    lacks_evidence = known.awaits_evidence and not known.has_evidence
    if time.monotonic() < known.check_at or not known.has_unmarked or lacks_evidence:
        return None
    known.check_at = math.inf
    return known


def _check(known: _Known, service: Any, cause: str, remedy: str) -> None:
    try:
        readers = _request(service)
    except RewardError:
        known.check_at = time.monotonic() + SETTING_TTL_S
        return
    if readers is None or readers is Readers.WHOLE_TEXT:
        known.is_checked = True
        return
    policy_reasons = known.has_evidence or has_droppable_tags(_get_converter(service))
    if readers is Readers.ANSWER_ONLY or policy_reasons:
        warn_about_reasoning(cause, remedy, readers)
        known.is_checked = True
    else:
        known.awaits_evidence = True
        known.check_at = -math.inf
