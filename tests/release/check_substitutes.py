"""Whole steps of group futures against `serve run`, with a slow group and a judge that breaks."""

import gzip
import json
import time
import zlib
from statistics import fmean

import pytest
import ray
from support.judge_server import judge_server, said
from support.serving import SHIPPED
from trainers import reference
from trainers.service import REPOSITORY, serving

from cluster import RewardError, connect, rewards_of

N_GROUPS = 512
GROUP_SIZE = 8
N_OVERLONG_GROUPS = 24
HH = REPOSITORY.parent / "shared/data/hh-rlhf/harmless-base-test.jsonl.gz"
CONTEXT_CHARS = 1000
SUBSTITUTE = -3
OVERFLOW = 400, {"error": {"message": "This model's maximum context length is 2048 tokens."}}, {}
RANK = """
import asyncio, os

async def rank(completions, hold, **_):
    while any(map(os.path.exists, hold)):
        await asyncio.sleep(0.1)
    texts = [each if isinstance(each, str) else each[-1]["content"] for each in completions]
    mean = sum(map(len, texts)) / len(texts)
    return [(len(text) - mean) / 100 for text in texts]
"""


def read_steps():
    """Return three steps of groups from HH-RLHF. The last responses of each step are overlong."""
    if not HH.exists():
        pytest.skip(f"HH-RLHF is not at {HH}")
    prompts = {}
    responses = {}
    for row in map(json.loads, gzip.decompress(HH.read_bytes()).splitlines()):
        for turn in (row["chosen"] + row["rejected"]).split("\n\nHuman: ")[1:]:
            prompt, _, response = turn.partition("\n\nAssistant: ")
            prompts[prompt[:200].strip()] = None
            responses[response[:200].strip()] = None
    prompts = [*filter(None, prompts)]
    responses = [*filter(None, responses)]
    groups = []
    for k, prompt in enumerate(prompts[: 3 * N_GROUPS]):
        texts = [responses[(GROUP_SIZE * k + i) % len(responses)] for i in range(GROUP_SIZE)]
        if k % N_GROUPS >= N_GROUPS - N_OVERLONG_GROUPS:
            texts = [text + " Wait." * (170 + len(text) % 40) for text in texts]
        groups.append((prompt, texts))
    return [groups[start : start + N_GROUPS] for start in range(0, len(groups), N_GROUPS)]


def rate(text):
    return zlib.crc32(text.encode()) % 9 + 1


def compute_total(prompt, response, group):
    chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": response}]
    judged = SUBSTITUTE if len(response) > CONTEXT_CHARS else rate(response)
    rank = (len(response) - fmean(map(len, group))) / 100
    return reference.score_chat(chat) + rank + judged


@ray.remote(num_cpus=0)
class RolloutWorker:
    def roll_out(self, groups, step, holds):
        score = connect().score_group.remote
        return [
            score(prompt, texts, step=step, fields={"hold": hold})
            for (prompt, texts), hold in zip(groups, holds, strict=True)
        ]


def test_only_overlong_samples_get_substitutes_until_the_judge_breaks(tmp_path):
    def reply(asked):
        text = asked["messages"][0]["content"]
        return OVERFLOW if len(text) > judge.context else said(f"Score: {rate(text)}")

    def submit(step):
        holds = [str(hold) if k == 40 else "" for k in range(N_GROUPS)]
        parts = [w.roll_out.remote(steps[step][i::4], step, holds[i::4]) for i, w in workers]
        return [future for row in zip(*ray.get(parts), strict=True) for future in row]

    steps = read_steps()
    hold = tmp_path / "hold"
    totals = []
    (tmp_path / "rank.py").write_text(RANK)

    with judge_server() as judge:
        judge.replies = [reply]
        judge.context = CONTEXT_CHARS
        rewards = {
            "quality": {"model": True},
            "rank": {"call": f"{tmp_path}/rank.py:rank", "group": True, "timeout_s": 3000},
            "style": {
                "judge": {"url": judge.url, "prompt": "{{ response }}", "cache": 0},
                "if_failed": SUBSTITUTE,
            },
        }

        with serving(tmp_path, {"args.rewards": rewards}, nodes=[{"num-cpus": 4}], base=SHIPPED):
            workers = [*enumerate(RolloutWorker.remote() for _ in range(4))]
            for step in (0, 1):
                hold.touch()
                started = time.monotonic()
                futures = submit(step)
                _, slow = ray.wait(futures, num_returns=N_GROUPS - 1, timeout=1500)
                assert slow == [futures[40]], "only the slow group may still wait"
                hold.unlink()
                totals += [total for each in ray.get(futures) for total in rewards_of(each)]
                print(f"step {step}: {time.monotonic() - started:.0f} s")
            n_requests = len(judge.asked)

            # The judge breaks: it now rejects every prompt as too long.
            judge.context = 0
            results = [result for each in ray.get(submit(2)) for result in each]

    assert all(isinstance(result, RewardError) for result in results)
    with pytest.raises(RewardError, match="shortest prompt that fitted earlier"):
        rewards_of(results, failed=SUBSTITUTE)

    samples = [(prompt, text, texts) for prompt, texts in steps[0] + steps[1] for text in texts]
    error = max(abs(got - compute_total(*one)) for got, one in zip(totals, samples, strict=True))
    print(f"{len(totals)} totals agree within {error:.1e}; {n_requests} requests to the judge")
    assert error <= 1e-4
    assert n_requests <= len(samples) + 32, "controls must be rare"
