"""Classifies an error by its message, for the decisions about blame and substitutes.

Stored runs and earlier services give only a code and a message. A message may quote a response or a
judge's reply, so a phrase counts only at the place where the service itself writes it.
"""

from __future__ import annotations

import re
from enum import Enum, auto

from cluster.errors import InvalidInput, NotReady, RewardError, ScoringFailed, TooLong

UNFINISHED_REASONING = "the response ends in its reasoning"
"""Begins the error of `answer_only`. Hard prompts cause it in whole groups, without any fault."""
TIMED_OUT = "the rule or function returned no result within"
"""Begins the error of a timeout, which is the sample's fault only after controls have passed."""
LONE_MEMBER = "every other response of the group failed"
RAISED = "it raised {}; the log of the deployment Rewards says more"
"""The error message for a reward function that raised; `{}` is the exception's class name.

Scored output files store this text, and a resumed run must reproduce it, so do not reword it.
"""
OUT_OF_MEMORY = "the rule or function exceeded its memory limit (`memory_mib`)"
BEHIND_GATEWAY = " (HTTP status 502 or 504)"
"""Ends the message of an outage that the response itself may cause, as an endless program does."""
VALUE_ERROR = RAISED.format("ValueError")
"""The message of a plain ValueError that wraps no other exception."""
CALLS_AT_FAULT = (
    "The cause is a malformed tool call, or a turn with more than one call or with text beside it; "
    "give such samples a reward with `if_failed` or `failed`"
)
"""Ends the error for a chat that a template would accept with ordinary calls.

Hooks and services of other releases look for this text, so do not reword it.
"""

_RECURSION_ERROR = RAISED.partition("{}")[0] + "RecursionError"
_PREFIXES = re.compile(
    r"""(?:(?:its `when` needs the )?reward (?:'(?:[^'\\]|\\.)*'|"[^"]*"): """
    r"|assistant turn \d+: "
    r"|the group is incomplete, because another of its responses failed: )*"
)
"""What totals, conditions, turns and groups put before the message of a cause."""
_UNFLAGGED_SAMPLE_FAULTS = re.compile(
    "(?:"
    "the conversation is empty; give at least one message"
    "|this is not valid Unicode: replace it, for instance by text.encode.*decode\\(\\)"
    "|outside the model's vocabulary of \\d+; remove .* from it"
    "|(?:cannot keep as text|one of the template's own tokens); remove it, or send token ids"
    "|scores the steps of an answer, and this one has none: end each step .*"
    "|its start was cut, so set max_tokens higher"
    ")\\Z"
)
"""How release fffa6e9 words the invalid inputs that a sample causes.

Its errors have no `sample_fault`, and nothing else in them tells that release from later ones.
"""


class Failure(Enum):
    """The kinds of error that get their own treatment."""

    TOO_LONG = auto()
    UNFINISHED_REASONING = auto()
    TIMEOUT = auto()
    LONE_MEMBER = auto()
    OUT_OF_MEMORY = auto()
    VALUE_ERROR = auto()
    RECURSION_ERROR = auto()
    GATEWAY = auto()
    CALLS_AT_FAULT = auto()
    UNFLAGGED_SAMPLE_FAULT = auto()
    OTHER = auto()


_OPENINGS = {
    UNFINISHED_REASONING: Failure.UNFINISHED_REASONING,
    TIMED_OUT: Failure.TIMEOUT,
    LONE_MEMBER: Failure.LONE_MEMBER,
}


def classify(result: object) -> Failure | None:
    """Return the kind of an error, or None if `result` is no error."""
    if not isinstance(result, RewardError):
        return None
    if result.code == TooLong.code:
        return Failure.TOO_LONG
    message = str(result.message)  # A function may have passed an exception as the message.
    cause = _PREFIXES.sub("", message, count=1)
    for opening, kind in _OPENINGS.items():
        if cause.startswith(opening):
            return kind
    if result.code == InvalidInput.code and message.endswith(CALLS_AT_FAULT):
        return Failure.CALLS_AT_FAULT
    if result.code == InvalidInput.code and _UNFLAGGED_SAMPLE_FAULTS.search(message):
        return Failure.UNFLAGGED_SAMPLE_FAULT
    return _classify_worker_error(result, message)


def is_report_of(error: RewardError, cause: RewardError) -> bool:
    """Return whether the error of a total is the one that reports a component's `cause`."""
    return error.code == cause.code and error.message.endswith(cause.message)


def _classify_worker_error(error: RewardError, message: str) -> Failure:
    """Allow no prefix, which would show that a function passes on another service's error."""
    if message == OUT_OF_MEMORY:
        return Failure.OUT_OF_MEMORY
    if isinstance(error, NotReady) and message.endswith(BEHIND_GATEWAY):
        return Failure.GATEWAY
    if isinstance(error, ScoringFailed) and message == VALUE_ERROR:
        return Failure.VALUE_ERROR
    if isinstance(error, ScoringFailed) and message.startswith(_RECURSION_ERROR):
        return Failure.RECURSION_ERROR
    return Failure.OTHER
