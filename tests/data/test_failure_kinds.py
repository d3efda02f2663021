import pytest

from cluster.data.failure_kinds import Failure, classify
from cluster.errors import InvalidInput, ScoringFailed

RELEASED_MESSAGE = (
    "the model's chat template rejected the conversation: This model only supports single "
    "tool-calls at once. The cause is a malformed tool call, or a turn with more than one call or "
    "with text beside it; give such samples a reward with `if_failed` or `failed`"
)
"""As 0.11.0 words it. Its hooks and services search for the second sentence."""


@pytest.mark.parametrize("prefix", ["", "reward 'rm': ", "its `when` needs the reward 'rm': "])
def test_rejected_calls_are_recognized_in_the_released_wording(prefix):
    assert classify(InvalidInput(prefix + RELEASED_MESSAGE)) is Failure.CALLS_AT_FAULT


@pytest.mark.parametrize(
    "error",
    [
        ScoringFailed(f"the judge's reply has no verdict: {RELEASED_MESSAGE}"),
        InvalidInput(f"the response {RELEASED_MESSAGE!r} has no final answer"),
    ],
)
def test_a_quoted_message_does_not_blame_the_calls(error):
    assert classify(error) is Failure.OTHER
