"""At a deadline, a sample whose verdicts have all arrived keeps its reward."""

import asyncio
import time

from support.simulated_judge import SimulatedJudge

from cluster.config import JudgeConfig
from cluster.data.response import Response
from cluster.errors import DeadlineExceeded
from cluster.lab.virtual_time import virtual_time
from cluster.rewards.judge import Judge
from cluster.rewards.judges.verdict import JudgeCall, Rating

LATE = "deadline_exceeded"
DEADLINE_S = 10


class BatchBackend:
    """Like a hosted judge, it returns a whole window at once, just after the deadline.

    It has rated the prompts without the word "slow" by then.
    """

    def __init__(self, delay_s=0.01):
        self.delay_s = delay_s

    async def fetch_variables(self, call):
        return {}

    async def fetch_token_counter(self, call):
        return None

    async def judge(self, prompts, call):
        await asyncio.sleep(call.deadline - time.monotonic() + self.delay_s)
        texts = [prompt.messages[-1]["content"] for prompt in prompts]
        return [DeadlineExceeded("late") if "slow" in text else Rating(0.5, {}) for text in texts]


def score(backend, units, **settings):
    """Return the reward or the error code of each text in `units`."""
    texts = [text for unit in units for text in unit]
    responses = [Response([{"role": "user", "content": "Hi"}], text) for text in texts]
    positions = [[texts.index(text) for text in unit] for unit in units]

    async def main():
        judge = Judge(JudgeConfig(app="self", **settings), backend=backend)
        return await judge.score(responses, positions, JudgeCall(time.monotonic() + DEADLINE_S))

    with virtual_time():
        results = asyncio.run(main())
    return [getattr(results[i], "code", results[i]) for i in range(len(texts))]


def test_the_verdicts_of_an_external_judge_are_kept_however_many_samples_wait():
    concurrency = 8
    n_rounds = 3
    server = SimulatedJudge(takes_s=lambda _: 3)

    failures = server.score(512, deadline_s=DEADLINE_S, concurrency=concurrency)

    assert failures == dict.fromkeys(range(n_rounds * concurrency, 512), LATE)


def test_the_verdicts_of_a_hosted_judges_unfinished_window_are_kept():
    assert score(BatchBackend(), [["a"], ["slow"], ["b"]]) == [0.5, LATE, 0.5]


def test_a_group_is_all_or_nothing():
    groups = [["a", "b", "c"], ["d", "e", "slow"]]

    assert score(BatchBackend(), groups, compare="all_pairs") == [0.5] * 3 + [LATE] * 3


def test_a_backend_that_misses_the_deadline_is_not_waited_for():
    assert score(BatchBackend(delay_s=1), [["a"]]) == [LATE]
