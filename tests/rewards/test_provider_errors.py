"""Errors of a judge's provider: those that pass, and those that last for one prompt.

Time is virtual, and no default is scaled.
"""

import json
from collections import Counter

import pytest
from support.simulated_judge import SUBSTITUTE, SimulatedJudge, grade, rejection, reply

UNEXPLAINED = rejection(400, "Provider returned error")
NOT_FOUND = rejection(404, "No such deployment")


class RejectingJudge(SimulatedJudge):
    """Gives `response` to the first `n_times` requests for each of `numbers`, and counts all."""

    def __init__(self, response, numbers=(0,), n_times=10**6):
        def reject(_, i):
            self.sent[i] += 1
            return response if i in numbers and self.sent[i] <= n_times else None

        super().__init__(reject=reject)
        self.sent = Counter()


def test_occasional_400s_cost_no_reward():
    def reject_one_percent(server, _):
        return UNEXPLAINED if server.random.random() < 0.01 else None

    server = SimulatedJudge(reject=reject_one_percent)

    assert server.score(2048) == {}
    assert server.n_rejected > 10


@pytest.mark.parametrize("attempts", [1, 3, 5])
def test_a_lasting_400_is_tried_attempts_times(attempts):
    server = RejectingJudge(UNEXPLAINED)

    assert server.score(8, attempts=attempts) == {0: SUBSTITUTE}
    assert server.sent[0] == attempts


@pytest.mark.parametrize("seconds", [0.2, 0.5, 4])
def test_the_end_of_a_series_of_400s_blames_no_sample(seconds):
    server = SimulatedJudge(reject=lambda s, _: 10 < s.now < 10 + seconds and UNEXPLAINED)

    assert SUBSTITUTE not in server.score(1024).values()
    assert server.n_rejected


def test_a_400_does_not_use_up_an_attempt_for_a_verdict():
    replies = [UNEXPLAINED, reply("Hm."), reply("Well.")]
    server = SimulatedJudge(answer=lambda _, i: i == 0 and replies and replies.pop(0))

    assert server.score(8) == {}
    assert replies == []


def test_a_control_is_also_tried_again():
    control = -1
    server = RejectingJudge(UNEXPLAINED, numbers=(0, control), n_times=3)
    server.sent[control] = 1  # Its third try succeeds.

    assert server.score(1) == {0: SUBSTITUTE}


def test_each_try_after_a_slow_400_has_the_whole_timeout():
    server = SimulatedJudge(takes_s=lambda _: 20, answer=lambda _, i: i == 0 and UNEXPLAINED)

    assert server.score(8, timeout_s=30) == {0: SUBSTITUTE}


@pytest.mark.parametrize(
    "response",
    [
        (400, {}, json.dumps({"error": {"code": "invalid_prompt"}})),
        (400, {}, json.dumps({"error": {"raw": json.dumps({"code": "content_filter"})}})),
        rejection(403, "Your input was flagged"),
        rejection(400, **{"x-should-retry": "false"}),
    ],
    ids=["filter", "relayed filter", "forbidden", "told not to"],
)
def test_a_refused_prompt_is_sent_once(response):
    server = RejectingJudge(response)

    assert server.score(8) == {0: SUBSTITUTE}
    assert server.sent[0] == 1


@pytest.mark.parametrize("status", [400, 401, 404])
def test_a_wrong_address_model_or_key_fails_without_a_wait(status):
    server = SimulatedJudge(reject=lambda *_: rejection(status))

    assert server.score(32) == dict.fromkeys(range(32), "config_error")
    assert server.elapsed_s < 0.5


def test_a_404_after_the_first_verdicts_is_waited_for():
    server = SimulatedJudge(reject=lambda server, _: 10 < server.now < 14 and NOT_FOUND)

    assert server.score(1024) == {}
    assert server.n_rejected


def test_a_withdrawn_model_is_an_outage_until_the_time_limit():
    server = SimulatedJudge(reject=lambda server, _: server.now > 7 and NOT_FOUND)

    failures = server.score(256)

    assert set(failures.values()) == {"not_ready"}
    assert "404" in server.message


TOO_LARGE = "Request too large for judge on tokens per min (TPM): Limit 30000, Requested 31000."
FILTERED = "Upstream error: Input text data may contain inappropriate content."


@pytest.mark.parametrize(
    "response",
    [
        rejection(400, FILTERED),
        rejection(429, FILTERED),
        rejection(502, FILTERED),
        (200, {}, json.dumps({"error": {"message": FILTERED, "code": 502}})),
    ],
    ids=["filtered", "relayed in a 429", "relayed in a 502", "relayed in a 200"],
)
def test_a_filtered_prompt_is_rejected_whatever_the_status(response):
    server = RejectingJudge(response)

    assert server.score(8) == {0: SUBSTITUTE}
    assert server.sent[0] == 1


@pytest.mark.parametrize("status", [429, 502])
def test_a_prompt_that_is_too_large_is_sent_eight_times_per_attempt(status):
    server = RejectingJudge(rejection(status, TOO_LARGE))

    assert server.score(8, attempts=3) == {0: SUBSTITUTE}
    assert server.sent[0] == 24


@pytest.mark.parametrize("status", [429, 502])
def test_prompts_that_are_too_large_for_one_of_a_gateways_two_keys_get_their_rewards(status):
    def reject(server, i):
        has_small_key = server.random.random() < 0.5
        return rejection(status, TOO_LARGE) if i % 4 == 0 and has_small_key else None

    assert SimulatedJudge(reject=reject).score(256) == {}


def test_a_limit_that_every_request_exceeds_blames_no_sample():
    server = SimulatedJudge(reject=lambda *_: rejection(429, TOO_LARGE))

    assert server.score(8) == dict.fromkeys(range(8), "config_error")


def test_a_413_with_those_words_is_still_an_overflow():
    server = RejectingJudge(rejection(413, TOO_LARGE))

    assert server.score(8) == {0: SUBSTITUTE}
    assert "too long for the judge" in server.message


@pytest.mark.parametrize(
    "response",
    [
        rejection(429, "Rate limit reached for judge on tokens per min (TPM)"),
        rejection(502, "Upstream error: Output data may contain inappropriate content."),
    ],
    ids=["rate limit", "output filter"],
)
def test_an_ordinary_429_or_5xx_never_gives_a_substitute(response):
    assert RejectingJudge(response).score(8) == {0: "not_ready"}


@pytest.mark.parametrize("words", [TOO_LARGE, FILTERED])
def test_an_error_that_may_quote_the_prompt_is_no_refusal(words):
    server = RejectingJudge(rejection(503, f"Cannot process {words}"), n_times=1)

    assert server.score(8, prompt=words + " {{ response }}") == {}


def test_a_verdict_with_those_words_counts():
    server = SimulatedJudge(answer=lambda _, i: reply(f"{TOO_LARGE}\nScore: {grade(i)}"))

    assert server.score(8) == {}
