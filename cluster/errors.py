"""The package's exceptions. Each class has one HTTP status and one error code.

    RewardError
    ├── InvalidInput          400  the item is malformed; the message explains what to change
    │   ├── EmptyInput        400  a text field of a compatible API is empty
    │   ├── UnknownAdapter    400  no adapter has this name; the message lists the loaded ones
    │   ├── IncompleteInput   400  the sample lacks a field that a reward component requires
    │   ├── NotApplicable     400  no component of the reward applies to the sample
    │   └── TooLong           413  more tokens, bytes or items than allowed
    ├── Unauthorized          401  the API key is missing or wrong
    ├── TooSlow               408  the request body was not uploaded in time
    ├── Overloaded            429  the queue is full; retry after `retry_after_s`
    ├── Cancelled             499  the caller cancelled before the item was scored
    ├── NotFinite             500  the model returned NaN or infinity
    ├── ScoringFailed         500  a replica, rule, function or judge failed on the item
    ├── EncoderChanged        503  the token ids come from an outdated tokenizer or template
    ├── RevisionChanged       503  the weights changed during the call; retry
    ├── NotReady              503  the service, a replica or a reward's backend is unavailable
    ├── DeviceLost            503  a tensor-parallel device failed; the model is reloaded
    ├── DeadlineExceeded      504  the item's deadline passed before it was scored
    ├── ModelRefused          500  the checkpoint cannot be scored correctly; raised at load time
    └── ConfigError           500  the configuration is invalid; usually raised at startup

An item is one conversation of a scoring call. An error's `item` attribute is the index of that
conversation, or None if the whole call failed. Errors are also used as values: a batch returns a
`Score` or a `RewardError` for each item. Errors survive pickling, with their attributes.

A message may quote a response or a judge's reply, so decide by an error's class and `kind`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import ClassVar, Self, get_args

from cluster.types import Component, ErrorKind, SampleErrorKind

MAX_RETRY_AFTER_S = 5.0
"""The upper limit of `Overloaded.retry_after_s`, in seconds. That delay is only an estimate, and
a longer one could leave the replicas idle."""
_SAMPLE_KINDS = get_args(SampleErrorKind)
_CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def escape_controls(text: str) -> str:
    """Write out the characters that a terminal would obey, except for newlines and tabs.

    A response could otherwise move the cursor, overwrite lines or reverse the direction of text.
    """
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


class RewardError(Exception):
    """Base class of the package's errors. Internal and unrecognized errors use it directly.

    Attributes:
        kind: The cause, such as `timeout`, if it gets its own treatment. Most errors have None.
        sample_fault: Whether the sample itself, rather than the service, caused the error. Only
            then may a substitute replace the error: a client's `failed` argument, or the
            `if_failed` setting of a reward. `failed=None` also masks some other errors.
        components: For a composite reward (a weighted total of several rewards) that failed, the
            result of each of its component rewards, by name.
        unrouted: Names of the component rewards that do not apply to this sample and were skipped.
            `total.routes` and `when` select which ones apply, and a function may return None.
        limit_was_met: Whether the sample exceeded a limit of length or time that other samples of
            its job have met. Such an error never opens a `CircuitBreaker`.
    """

    code: ClassVar[str] = "internal"
    http_status: ClassVar[int] = 500
    retryable: ClassVar[bool] = False
    components: Mapping[str, Component] = MappingProxyType({})
    sample_fault: bool = False
    unrouted: tuple[str, ...] = ()
    limit_was_met: bool = False

    def __init__(
        self, message: str, item: int | None = None, *, kind: ErrorKind | None = None
    ) -> None:
        super().__init__(message, item)
        self.message = message
        self.item = item
        # A default on the class would hide the kind in the subclass that `ray.get` raises.
        self.kind = kind

    def __str__(self) -> str:
        message = escape_controls(str(self.message))  # Logs and tracebacks print this text.
        return message if self.item is None else f"item {self.item}: {message}"

    def at(self, item: int) -> RewardError:
        """Return a copy of this error that refers to the item at index `item`."""
        return type(self)(self.message, item)._copy_details(self)

    def blame_sample(self, sample_fault: bool = True) -> Self:
        """Record whether the scored sample, rather than the service, caused the error.

        Only an error that the sample caused may be replaced by a substitute. The method
        returns `self`.
        """
        self.sample_fault = sample_fault
        return self

    def _copy_details(self, other: RewardError) -> Self:
        self.kind = other.kind
        self.sample_fault = other.sample_fault
        self.unrouted = other.unrouted
        if other.limit_was_met:
            self.limit_was_met = True
        return self.made_of(other.components)

    def made_of(self, components: Mapping[str, Component]) -> Self:
        """Attach the individual results of a failed composite reward, and return this error."""
        if components:
            self.components = components
        return self


class InvalidInput(RewardError, ValueError):
    code = "invalid_input"
    http_status = 400


class EmptyInput(InvalidInput):
    code = "empty_input"


class UnknownAdapter(InvalidInput):
    code = "unknown_adapter"

    @classmethod
    def among(cls, adapter: str, known: Iterable[str]) -> UnknownAdapter:
        """Build the error for a request whose LoRA `adapter` is not one of the `known` names.

        An empty `adapter` means that the request named none although the base model has no reward
        head. The message then asks the caller to name an adapter.
        """
        names = ", ".join(sorted(known))
        if not adapter:
            return cls(
                f"this model has no reward head of its own; name one of its adapters: {names}"
            )
        available = f"it has {names}" if names else "it has none"
        return cls(f"this model has no adapter {adapter[:40]!a}; {available}")


class IncompleteInput(InvalidInput):
    """The caller omitted a field that a reward requires."""

    code = "incomplete_input"


class NotApplicable(InvalidInput):
    """No reward applies to the sample, because each was skipped by its `when` or returned None."""

    code = "not_applicable"


class TooLong(InvalidInput):
    code = "too_long"
    http_status = 413
    sample_fault = True


class Unauthorized(RewardError):
    code = "unauthorized"
    http_status = 401


class TooSlow(RewardError):
    code = "too_slow"
    http_status = 408


class Overloaded(RewardError):
    """The queue is full.

    Attributes:
        retry_after_s: Seconds until the queue is expected to have capacity, at most
            `MAX_RETRY_AFTER_S`.
    """

    code = "overloaded"
    http_status = 429
    retryable = True

    def __init__(self, message: str, item: int | None = None, retry_after_s: float = 1.0) -> None:
        super().__init__(message, item)
        self.retry_after_s = min(MAX_RETRY_AFTER_S, retry_after_s)
        self.args = (message, item, self.retry_after_s)

    def at(self, item: int) -> Overloaded:
        return Overloaded(self.message, item, self.retry_after_s)._copy_details(self)


class Cancelled(RewardError):
    code = "cancelled"
    http_status = 499


class NotFinite(RewardError):
    code = "not_finite"


class ScoringFailed(RewardError):
    """A replica, rule, function or judge failed on the item.

    A reward function raises this error to report that it cannot score a particular response.
    """

    code = "scoring_failed"
    sample_fault = True


class NotReady(RewardError):
    code = "not_ready"
    http_status = 503
    retryable = True


class DeviceLost(RewardError):
    """A tensor-parallel device or vLLM failed. Its replica exits, and another scores the batch."""

    code = "device_lost"
    http_status = 503


class EncoderChanged(RewardError):
    """The token ids were made with a tokenizer or chat template that the model does not use.

    This can happen after a model update. Reload the tokenizer and encode the conversation again.
    """

    code = "encoder_changed"
    http_status = 503


class RevisionChanged(RewardError):
    code = "revision_changed"
    http_status = 503
    retryable = True


class DeadlineExceeded(RewardError):
    code = "deadline_exceeded"
    http_status = 504


class ModelRefused(RewardError):
    code = "model_refused"


class ConfigError(RewardError, ValueError):
    code = "config_error"


def all_error_classes() -> list[type[RewardError]]:
    """Return `RewardError` and all its subclasses, for metric labels and the OpenAPI schema."""
    classes: list[type[RewardError]] = [RewardError]
    for cls in classes:
        # Ray derives a class from each error that a task raises.
        own = [sub for sub in cls.__subclasses__() if sub.__module__ != "ray.exceptions"]
        classes.extend(sub for sub in own if sub not in classes)
    return classes


def error_of(
    code: str, message: str, sample_fault: bool | None = None, kind: ErrorKind | None = None
) -> RewardError:
    """Rebuild an error that another process reported.

    Args:
        code: The error code. An unknown code gives a plain `RewardError`.
        message: The error message.
        sample_fault: Whether the sample caused the error. None uses the default of its class.
        kind: The error's `kind`.
    """
    classes = {cls.code: cls for cls in reversed(all_error_classes())}
    error = classes.get(code, RewardError)(message)
    error.kind = kind
    return error if sample_fault is None else error.blame_sample(sample_fault is True)


def get_kind(result: object) -> ErrorKind | None:
    """Return the kind of `result` if it is an error that has one."""
    # A user's subclass need not call `RewardError.__init__`.
    return getattr(result, "kind", None) if isinstance(result, RewardError) else None


def get_sample_kind(error: RewardError) -> ErrorKind | None:
    """Return the kind of `error` if it describes the sample, and not the error's source."""
    kind = get_kind(error)
    return kind if kind in _SAMPLE_KINDS else None


def iter_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield `error` and the exceptions that it wraps."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def restate(cause: RewardError, message: str) -> RewardError:
    """Return an error that reports `cause` as `message`, with its code, blame and sample's kind."""
    return error_of(cause.code, message, cause.sample_fault, get_sample_kind(cause))


def sample_fault_override(error: RewardError) -> bool | None:
    """Return `error.sample_fault` if it differs from the error class's default, or else None.

    That flag says whether the sample, rather than the service, caused the error. Pass the result to
    `error_of` to rebuild the error in another process.
    """
    return None if error.sample_fault == type(error).sample_fault else error.sample_fault


def install_hint(extra: str) -> str:
    """Return the command that installs an optional extra. The package is not on PyPI."""
    return f"pip install -e '.[{extra}]' (in your clone of reward-cluster)"
