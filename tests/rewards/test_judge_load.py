"""External judges under the load of a step: concurrency, slow replies and throttling.

Time is virtual, and no default is scaled.
"""

import json
import resource
import statistics

import pytest
from support.simulated_judge import SUBSTITUTE, RateLimit, SimulatedJudge, grade, rejection, reply

FOREVER = 1e6
GREEDY = {"options": {"temperature": 0, "max_tokens": 2000}}
NO_QUOTA = rejection(429, "insufficient_quota")


def test_a_judge_grows_to_256_and_then_names_the_setting():
    server = SimulatedJudge(takes_s=lambda _: 10)
    assert server.score(2048) == {}
    assert server.peak == 256
    assert server.elapsed_s < 2048 * 10 / 256 + 35
    assert "`rewards.judge0.judge.concurrency`" in server.bottlenecks["judge0"]


@pytest.mark.parametrize("concurrency", [1, 32, 300])
def test_a_given_concurrency_is_the_start_and_the_ceiling(concurrency):
    server = SimulatedJudge(takes_s=lambda _: 1)
    assert server.score(3 * concurrency, concurrency=concurrency) == {}
    assert server.peak == concurrency
    assert round(server.elapsed_s) == 3
    assert server.bottlenecks == {}


def test_all_judges_together_stay_within_half_of_the_open_files(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 1024))
    server = SimulatedJudge(takes_s=lambda _: 4)
    assert server.score(400, n_judges=4) == {}
    assert server.peak == 512


@pytest.mark.parametrize("settings", [{}, {"timeout_s": 120}])
def test_growth_does_not_make_a_small_server_time_out(settings):
    server = SimulatedJudge(slots=2)
    assert server.score(400, **settings) == {}
    assert server.bought.total() == 400


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_rejections_that_count_against_the_limit_stay_rare(seed):
    server = SimulatedJudge(reject=RateLimit(5, None, counts_rejections=True), seed=seed)
    assert server.score(3000) == {}
    assert server.elapsed_s < 1.2 * 3000 / 5
    assert "its backend rejects" in server.bottlenecks["judge0"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "response",
    [rejection(429), NO_QUOTA, rejection(402, **{"retry-after": "1"}), rejection(503)],
    ids=["429", "quota", "402", "503"],
)
def test_a_limit_per_minute_costs_no_reward_and_little_time(response):
    server = SimulatedJudge(reject=RateLimit(3, response))
    assert server.score(500) == {}
    assert server.elapsed_s < 1.1 * 500 / 3


@pytest.mark.thorough
def test_rejections_that_do_not_depend_on_the_load_do_not_throttle_a_step():
    def reject(server, _):
        return server.random.random() < 0.2 and rejection(429)

    fixed = SimulatedJudge(reject=reject)
    grown = SimulatedJudge(reject=reject)
    assert fixed.score(1000, concurrency=32) == grown.score(1000) == {}
    assert grown.elapsed_s < fixed.elapsed_s < 1.25 * 1000 * 4 / 32


@pytest.mark.thorough
def test_the_limit_grows_back_after_an_outage_which_is_no_bottleneck():
    server = SimulatedJudge(reject=lambda server, _: server.now < 100 and rejection(503))
    assert server.score(100, concurrency=32) == {}
    assert server.bottlenecks == {}
    server = SimulatedJudge(reject=server.reject)
    assert server.score(1500) == {}
    assert server.peak == 256


def test_a_used_up_quota_is_believed_after_a_minute():
    server = SimulatedJudge(reject=lambda server, _: server.bought.total() >= 50 and NO_QUOTA)
    assert list(server.score(500).values()) == ["config_error"] * 450
    assert "insufficient_quota" in server.message
    assert 60 < server.elapsed_s < 100


def test_an_earlier_deadline_names_the_quota():
    server = SimulatedJudge(reject=lambda *_: NO_QUOTA)
    assert server.score(1, deadline_s=20) == {0: "deadline_exceeded"}
    assert "exhausted quota" in server.message


@pytest.mark.parametrize("status", [401, 402])
def test_a_wrong_key_or_an_empty_account_fails_at_once(status):
    server = SimulatedJudge(reject=lambda *_: rejection(status))
    assert list(server.score(100).values()) == ["config_error"] * 100
    assert server.elapsed_s < 1


@pytest.mark.parametrize("n", [1, 50])
@pytest.mark.parametrize(
    ("settings", "seconds"), [({}, 190), ({"options": {"max_tokens": 16384}}, 900)]
)
def test_a_slow_reply_is_bought_once(n, settings, seconds):
    server = SimulatedJudge(takes_s=lambda i: 2 if i else seconds)
    assert server.score(n, **settings) == {}
    assert server.bought[0] == 1


@pytest.mark.parametrize("settings", [GREEDY, {}, {"timeout_s": 120}])
def test_a_reply_that_is_always_cut_off_gets_the_substitute(settings):
    server = SimulatedJudge(
        takes_s=lambda i: 2 if i else 50, answer=lambda _, i: not i and reply(None, "length")
    )
    assert server.score(20, **settings) == {0: SUBSTITUTE}
    assert server.bought[0] == 3


@pytest.mark.parametrize(("settings", "n_requests"), [(GREEDY, 1), (GREEDY | {"attempts": 3}, 3)])
def test_a_server_that_always_repeats_cut_off_replies_is_asked_once(settings, n_requests):
    server = SimulatedJudge(answer=lambda _, i: i % 2 and reply(None, "length"))
    errors = server.score(200, concurrency=1, **settings)
    assert errors == dict.fromkeys(range(1, 200, 2), SUBSTITUTE)
    assert statistics.mode(server.bought[i] for i in range(101, 200, 2)) == n_requests


@pytest.mark.parametrize("text", [None, "Hm. " * 100], ids=["hidden", "shown"])
def test_one_reply_that_recurs_does_not_cost_others_their_attempts(text):
    def answer(server, i):
        is_cut_off = i == 1 or (i % 10 == 1 and server.bought[i] == 1)
        return is_cut_off and reply(text, "length")

    assert SimulatedJudge(answer=answer).score(100, concurrency=1, **GREEDY) == {1: SUBSTITUTE}


def test_a_server_that_begins_to_vary_gets_all_attempts_again():
    def answer(server, i):
        return i % 2 and (i < 100 or server.bought[i] == 1) and reply(None, "length")

    assert max(SimulatedJudge(answer=answer).score(200, concurrency=1, **GREEDY)) < 116


def test_a_greedy_reply_that_varies_gets_all_its_attempts():
    def answer(server, i):
        return server.bought[i] < 3 and reply("Hm. " * 100 + str(server.bought[i]), "length")

    assert SimulatedJudge(answer=answer).score(20, **GREEDY) == {}


@pytest.mark.parametrize(("settings", "limit_s"), [({}, 200), ({"timeout_s": 120}, 120)])
def test_a_reply_without_an_end_gets_the_substitute_after_three_attempts(settings, limit_s):
    server = SimulatedJudge(takes_s=lambda i: 2 if i else FOREVER)
    assert server.score(20, **settings) == {0: SUBSTITUTE}
    assert server.busy_s[0] == pytest.approx(3 * limit_s, abs=1)
    assert f"unfinished after {limit_s} s" in server.message


def generate_at_60_tokens_per_s(n_first):
    """Return a server whose reply 0 has the given lengths in turn, and whose others are short."""

    def count(i):
        return n_first[min(server.bought[0], len(n_first)) - 1] if i == 0 else 300

    server = SimulatedJudge(
        takes_s=lambda i: count(i) / 60,
        answer=lambda _, i: reply(f"Score: {grade(i)}", n_tokens=60 if i < 0 else count(i)),
    )
    return server


@pytest.mark.parametrize(
    ("n_first", "failures", "n_requests", "within_s"),
    [
        ([16384], {}, 1, 280),
        ([2 * 16384], {}, 2, 1000),
        ([1e9, 300], {}, 2, 440),
        ([1e9], {0: SUBSTITUTE}, 2, 1300),
    ],
    ids=["longest", "longest at half the rate", "lost", "hanging"],
)
def test_a_reply_has_the_time_for_its_token_limit_at_the_rate_of_the_others(
    n_first, failures, n_requests, within_s
):
    server = generate_at_60_tokens_per_s(n_first)
    assert server.score(20, options={"max_tokens": 16384}) == failures
    assert server.bought[0] == n_requests
    assert server.elapsed_s < within_s


def test_a_reply_that_throttling_left_too_little_time_is_not_blamed():
    def reject(server, i):
        is_first_of_attempt = i == 0 and server.n_rejected <= server.bought[0]
        return is_first_of_attempt and rejection(429, **{"retry-after": "20"})

    server = SimulatedJudge(takes_s=lambda i: 3 if i else 45, reject=reject)
    failures = server.score(600, timeout_s=60, concurrency=4)
    assert SUBSTITUTE not in failures.values()


def test_a_server_that_answers_only_probes_does_not_hold_a_step_for_long():
    server = SimulatedJudge(takes_s=lambda i: 2 if i < 3 and server.bought[i] == 1 else FOREVER)
    failures = server.score(200)
    assert len(failures) == 197
    assert SUBSTITUTE not in failures.values()
    assert server.elapsed_s < 1450


@pytest.mark.slow
def test_growth_does_not_cost_a_verdict_that_is_in_time_at_the_first_concurrency():
    server = SimulatedJudge(takes_s=lambda i: (1 if i % 300 else 20) * (1 + server.n_open / 100))
    assert server.score(5000, timeout_s=30) == {}
    assert server.peak == 256


def test_an_unknown_finish_reason_must_recur_after_the_control():
    server = SimulatedJudge(answer=lambda at, i: i == 3 and at.bought[i] <= 3 and reply("", "odd"))
    assert server.score(20) == {}


@pytest.mark.thorough
@pytest.mark.parametrize(("attempts", "share"), [(1, 0.1), (1, 0.3), (3, 0.5)])
def test_unknown_finish_reasons_at_random_blame_no_sample(attempts, share):
    server = SimulatedJudge(answer=lambda at, _: at.random.random() < share and reply("", "odd"))
    assert server.score(300, attempts=attempts) == {}


def test_a_gateway_that_answers_502_under_load_stops_the_growth():
    server = SimulatedJudge(reject=lambda server, _: server.n_open >= 48 and rejection(502))
    assert server.score(600) == {}
    assert server.n_rejected < 600


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(2))
def test_stalls_at_random_blame_only_the_sample_that_always_stalls(seed):
    def takes_s(i):
        return FOREVER if i == 500 or server.random.random() < 0.25 else 1

    server = SimulatedJudge(takes_s=takes_s, seed=seed)
    assert server.score(1000, timeout_s=20, concurrency=32) == {500: SUBSTITUTE}


def test_a_probe_does_not_use_up_the_given_timeout_of_a_serial_server():
    server = SimulatedJudge(slots=1, takes_s=lambda _: 3.3)
    assert server.score(5, timeout_s=4, concurrency=1) == {}
    assert server.peak == 1
    assert server.bought.total() == 5


def test_a_lost_request_is_sent_again():
    server = SimulatedJudge(takes_s=lambda i: FOREVER if (i, server.bought[i]) == (0, 1) else 2)
    assert server.score(20) == {}


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [{}, {"timeout_s": 30}])
def test_a_server_that_freezes_blames_no_sample(settings):
    server = SimulatedJudge(slots=8, takes_s=lambda _: 2)
    server.frozen_at = 11
    failures = server.score(100, **settings)
    assert len(failures) == 60
    assert set(failures.values()) <= {"not_ready", "deadline_exceeded"}


def test_a_queue_longer_than_a_given_timeout_blames_no_sample():
    server = SimulatedJudge(slots=2)
    assert server.score(200, timeout_s=20, concurrency=64) == {}
    assert server.bought.total() < 300


FILTERED = 200, {}, json.dumps({"choices": [{"finish_reason": "content_filter: PROHIBITED"}]})


@pytest.mark.parametrize("response", [FILTERED, reply("and so and so", "repetition")])
def test_a_control_decides_who_caused_an_unknown_finish_reason(response):
    server = SimulatedJudge(answer=lambda _, i: i == 3 and response)
    assert server.score(20) == {3: SUBSTITUTE}
    server = SimulatedJudge(answer=lambda server, _: server.now < 100 and response)
    assert server.score(20) == {}


@pytest.mark.parametrize("reason", ["abort", "error", "insufficient_system_resource"])
def test_a_generation_that_the_server_ends_is_retried(reason):
    server = SimulatedJudge(answer=lambda at, i: i == 3 and at.now < 100 and reply("It", reason))
    assert server.score(20) == {}


def test_one_control_that_fails_by_chance_does_not_blame_the_judge():
    def answer(server, i):
        is_unlucky = i == 9 and server.bought[i] > 1
        return (i == 10 or is_unlucky) and reply("Hm.")

    server = SimulatedJudge(answer=answer)
    assert server.score(11, concurrency=1) == {10: SUBSTITUTE}
    assert server.bought[9] == 4


def test_an_outage_during_the_control_is_retried():
    def reject(server, i):
        return i < 0 and server.now < 200 and rejection(503)

    server = SimulatedJudge(reject=reject, answer=lambda _, i: i == 0 and reply("Hm."))
    assert server.score(1) == {0: SUBSTITUTE}
