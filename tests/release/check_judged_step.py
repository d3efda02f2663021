"""A step through three clients, with a model, `math` and a judge that misbehaves."""

import asyncio
import gzip
import json
import re
import resource
import threading
import time
from collections import Counter
from itertools import count, islice
from types import SimpleNamespace

import pytest
import ray
import torch
from support.judge_server import judge_server, said
from support.serving import SHIPPED
from trainers import reference
from trainers.service import REPOSITORY, serving

from cluster import connect, rewards_of
from cluster.integrations import trl, verl
from cluster.integrations.service import HookService

N_SAMPLES = 8192
HH = REPOSITORY.parent / "shared/data/hh-rlhf/harmless-base-test.jsonl.gz"
FIELDS = ["answer", "number"]
SUBSTITUTE = -3
HANGING = 4
FAULTS = {
    1: {"choices": [{"finish_reason": "content_filter: PROHIBITED_CONTENT"}]},
    2: (400, {"error": {"code": "content_filter"}}, {}),
    3: said("Let me think", finish_reason="length"),
}
"""The judge's replies by the remainder of a sample's number after division by 101."""
REJECTIONS = [
    (429, {"error": {"code": "insufficient_quota"}}, {}),
    (402, {"error": {"message": "Too much in flight."}}, {"Retry-After": "0.2"}),
    (429, {"error": {"message": "Slow down."}}, {}),
]


def read_samples():
    """Return turns of HH-RLHF that end with a sum, which three in eight get wrong."""
    if not HH.exists():
        pytest.skip(f"HH-RLHF is not at {HH}")
    turns = {}
    for row in map(json.loads, gzip.decompress(HH.read_bytes()).splitlines()):
        for turn in (row["chosen"] + row["rejected"]).split("\n\nHuman: ")[1:]:
            prompt, _, response = turn.partition("\n\nAssistant: ")
            turns[prompt[:100].strip(), response[:100].strip()] = None
    assert len(turns) >= N_SAMPLES // 2
    samples = []
    for i, (prompt, response) in enumerate(islice([*turns, *turns], N_SAMPLES)):
        is_right = i % 8 < 5
        sample = SimpleNamespace(is_right=is_right, fields={"answer": str(i + 7), "number": i})
        result = i + 7 if is_right else i + 8
        ending = f"The sum is \\boxed{{{result}}}."
        sample.chat = [
            {"role": "user", "content": f"{prompt} What is {i} + 7?".strip()},
            {"role": "assistant", "content": f"{response}\n\n{ending}".strip()},
        ]
        samples.append(sample)
    return samples


def rate(number):
    return 2 + number % 9


def compute_total(sample):
    number = sample.fields["number"]
    is_unjudged = number % 101 in FAULTS or number == HANGING
    judged = SUBSTITUTE if is_unjudged else rate(number)
    correct = 1 if sample.is_right else 0
    return reference.score_chat(sample.chat) + correct + judged


def score_with_verl(samples, url):
    tokenizer, _ = reference.load()
    manager = verl.RewardManager({"reward": {"reward_kwargs": {"fields": FIELDS}}}, tokenizer)

    def make_item(sample):
        *prompt, response = sample.chat
        prompt_ids = tokenizer.apply_chat_template(prompt, add_generation_prompt=True)["input_ids"]
        response_ids = tokenizer.encode(response["content"], add_special_tokens=False)
        batch = {
            "prompts": torch.tensor(prompt_ids),
            "responses": torch.tensor(response_ids),
            "attention_mask": torch.ones(len(prompt_ids + response_ids), dtype=torch.long),
        }
        columns = {"raw_prompt": prompt, "__num_turns__": 2, **sample.fields}
        return SimpleNamespace(batch=batch, non_tensor_batch=columns)

    async def score():
        return await asyncio.gather(*(manager.run_single([make_item(one)]) for one in samples))

    return [result["reward_score"] for result in asyncio.run(score())]


def score_with_trl(samples, url):
    columns = {name: [sample.fields[name] for sample in samples] for name in FIELDS}
    prompts = [sample.chat[:1] for sample in samples]
    completions = [sample.chat[1:] for sample in samples]
    return trl.reward_func(HookService(url).score, fields=FIELDS)(prompts, completions, **columns)


def score_with_futures(samples, url):
    client = connect()
    futures = [client.score.remote([one.chat], fields=[one.fields]) for one in samples]
    return rewards_of([result for [result] in ray.get(futures)])


@pytest.fixture
def few_open_files(monkeypatch):
    monkeypatch.setenv("FORK_SERVERS", "")  # A fork would have the limit of its server.
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_only_filtered_cut_off_and_hanging_samples_get_substitutes(tmp_path, few_open_files):
    requests = count()
    seen = Counter()
    has_ended = threading.Event()

    def reply(asked):
        n = next(requests)
        if n % 1500 >= 1488 or n % 50 == 49:
            seen["rejections"] += 1
            return REJECTIONS[n % len(REJECTIONS)]
        found = re.match(r"#(\d+) ", asked["messages"][-1]["content"])
        number = int(found[1]) if found else 0
        if number == HANGING and "max_tokens" not in asked:
            seen["hangs"] += 1
            has_ended.wait()
            return None
        time.sleep(0.3)
        return FAULTS.get(number % 101) or said(f"Score: {rate(number)}")

    samples = read_samples()
    totals = {}
    with judge_server() as judge:
        judge.replies = [reply]
        style = {"url": judge.url, "prompt": "#{{ number }} {{ response }}", "cache": 0}
        style["timeout_s"] = 20  # The hanging sample would otherwise take ten minutes.
        rewards = {
            "quality": {"model": True},
            "correct": {"rule": {"math": {}}},
            "style": {"judge": style, "if_failed": SUBSTITUTE},
        }
        changes = {"args.rewards": rewards, "args.scheduler.dedupe_s": 0}
        try:
            with serving(tmp_path, changes, nodes=[{"num-cpus": 4}], base=SHIPPED) as service:
                for score in (score_with_verl, score_with_trl, score_with_futures):
                    started = time.monotonic()
                    totals[score.__name__] = score(samples, service.url)
                    print(f"{score.__name__}: {time.monotonic() - started:.0f} s")
        finally:
            has_ended.set()
    assert seen["rejections"] > 500
    assert seen["hangs"] >= 3
    right = [compute_total(sample) for sample in samples]
    for name, found in totals.items():
        error = max(abs(a - b) for a, b in zip(found, right, strict=True))
        print(f"{name}: {len(found)} totals agree within {error:.1e}")
        assert error <= 1e-4
