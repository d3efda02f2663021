"""Tells a response that breaks a rule or function from an outage of the function's backend."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import takewhile

from cluster.data.response import Response
from cluster.errors import NotReady, RewardError, get_kind
from cluster.rewards.blame.controls import Controls, get_step, move_to_step

UNTESTED_CONTROLS = 3
"""How many other responses of a batch to try when a reward function hangs or crashes on one.

If they all fail too, the cause is an outage. This applies only until the first success, because
responses that are known to work are tried from then on.
"""
NEUTRAL_TEXT = "0"
"""The response text that tests whether a function works, if no other response is available."""

Result = float | RewardError
ScoreAlone = Callable[[Response], Result | None]
"""Scores one response, and returns None if the function hangs or crashes."""


def needs_controls(result: Result) -> bool:
    """Return whether `result` is an exception that the response's text may have caused."""
    return get_kind(result) in ("value_error", "recursion_error")


class FunctionBlame:
    """Tests the failures of one rule or function with controls. Any thread may use it."""

    def __init__(self, controls: Controls, is_rule: bool) -> None:
        self._controls = controls
        self._is_rule = is_rule
        self._failed_controls: list[Response] = []

    def check_exception(self, response: Response, result: Result, score: ScoreAlone) -> Result:
        """Return `result`, as the sample's fault if it is an exception that its text caused."""
        if not isinstance(result, RewardError):
            return result
        if result.kind == "value_error":
            result.blame_sample(self._is_caused_by_text(response, _at_step_of(response, score)))
        elif result.kind == "recursion_error":
            control = score(_make_neutral(response))
            # The function may reject the neutral text, which still shows that it returns.
            result.blame_sample(control is not None and get_kind(control) != result.kind)
        return result

    def rule_out_outage(
        self, failed: Response, failure: RewardError, others: Sequence[Response], score: ScoreAlone
    ) -> None:
        """Raise NotReady if a function that hung or crashed on `failed` also fails its controls."""
        if not self._can_score_controls(failed, others, _at_step_of(failed, score)):
            raise NotReady(f"{failure.message}, and {self._suggest_remedy(failure)}")

    def _suggest_remedy(self, failure: RewardError) -> str:
        if self._is_rule:
            return "the rule also fails on another response; increase `timeout_s` or `memory_mib`"
        remedy = "check the services that it calls, or increase `timeout_s`"
        if failure.kind == "out_of_memory":
            remedy = "increase `memory_mib`"
        elif failure.kind == "device_memory":
            remedy = "leave it more of its GPU's memory"
        return f"the function also fails on other responses; {remedy}"

    def _is_caused_by_text(self, response: Response, score: ScoreAlone) -> bool:
        """Return whether the response's text is why the reward function raises ValueError.

        A function that calls `int(response)` raises ValueError for bad text, but a malformed row
        field or a broken backend can raise it too. So the row is scored again several times: it
        must always fail with its own text, and always succeed with a different text. The order of
        these trials is irregular, so that a backend that rejects every second request cannot
        produce the same pattern.
        """
        controls = self._controls.select_recent()
        other = replace(response, text=controls[0].text if controls else NEUTRAL_TEXT)
        for trial in (response, other, other, response, *controls[1:], other, response):
            result = score(trial)
            if not (_is_value_error(result) if trial is response else isinstance(result, float)):
                return False
        if earlier := self._controls.select_earlier():
            result = score(earlier)
            return not _is_value_error(result)
        return True

    def _can_score_controls(
        self, failed: Response, others: Sequence[Response], score: ScoreAlone
    ) -> bool:
        """Return whether a reward function that hung or crashed on `failed` works on other input.

        If it does not, the cause is an outage rather than the response `failed`.
        """

        def succeeds(control: Response) -> bool:
            return isinstance(score(control), float)

        if self._is_rule:  # A rule has no backend, so any other text tests it.
            return score(_make_neutral(failed)) is not None
        earlier = self._controls.select_earlier()
        if earlier and score(earlier) is None:
            return False
        if controls := self._controls.select_recent():
            return all(map(succeeds, controls))
        # A retry comes alone, and the neutral text may not need the backend that was found down.
        others = others or [each for each in self._failed_controls if each.text != failed.text]
        untested = others[-UNTESTED_CONTROLS:] or [replace(failed, text=NEUTRAL_TEXT)]
        if not (works := any(map(succeeds, untested))):
            self._failed_controls = [*untested, failed]
        return works


class Suspects:
    """The responses of one batch on which a worker has hung or crashed.

    Args:
        blame: Runs the controls.
        request: All responses of the request, among which controls are chosen.
        score: Scores a control.
    """

    def __init__(
        self, blame: FunctionBlame, request: Sequence[Response], score: ScoreAlone
    ) -> None:
        self._blame = blame
        self._request = request
        self._score = score
        self._crashed: set[int] = set()
        self._passed_controls: set[int] = set()

    def is_at_fault(
        self, index: int, response: Response, failure: RewardError, *, died: bool, was_busy: bool
    ) -> bool:
        """Record a failure, and return False if the response needs another try. Raises NotReady."""
        if died and index not in self._crashed:  # A leak or another process may be at fault.
            self._crashed.add(index)
            return False
        if was_busy or index in self._passed_controls:
            return True
        others = [each for each in self._request if each is not response]
        self._blame.rule_out_outage(response, failure, others, self._score)
        # An outage may have ended before the controls ran, so the failure must recur.
        self._passed_controls.add(index)
        return False


def _at_step_of(failed: Response, score: ScoreAlone) -> ScoreAlone:
    step = get_step(failed)
    return lambda control: score(move_to_step(control, step))


def _make_neutral(response: Response) -> Response:
    """Return the same row without anything that the policy wrote, in this turn or earlier."""
    prompt = list(takewhile(lambda message: message["role"] != "assistant", response.messages))
    return Response(prompt, NEUTRAL_TEXT, response.fields, tools=response.tools)


def _is_value_error(result: Result | None) -> bool:
    return get_kind(result) == "value_error"
