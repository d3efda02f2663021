"""Whole steps of single calls against `serve run`, with a login's 1,024 open files."""

import gzip
import json
import os
import resource
import sys

import psutil
import pytest
import torch
from support.processes import actors, kill
from support.serving import SHIPPED, until
from trainers import reference
from trainers.service import REPOSITORY, serving

N_FUTURES = 16384
N_HOOK_CALLS = 8192
HH = REPOSITORY.parent / "shared/data/hh-rlhf/harmless-base-test.jsonl.gz"
PREAMBLE = """
import asyncio, json, pathlib, resource, sys, cluster
chats = [tuple(each) for each in json.loads(pathlib.Path("chats.json").read_text())]
"""
FUTURES = """
import ray
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))  # `ray.init` would raise a soft limit.
ray.init(**json.loads(sys.argv[2]))

@ray.remote(num_cpus=0)
class RolloutWorker:
    def roll_out(self, chats):
        client = cluster.connect()
        return [client.score.remote([chat]) for chat in chats]

workers = [RolloutWorker.remote() for _ in range(4)]
parts = ray.get([worker.roll_out.remote(chats[i::4]) for i, worker in enumerate(workers)])
futures = [future for row in zip(*parts) for future in row]
ray.get(futures[0])
print("under way")
rewards = cluster.rewards_of([result for [result] in ray.get(futures)])
pathlib.Path(sys.argv[1]).write_text(json.dumps(rewards))
"""
HOOK = f"""
from cluster.integrations.verl import compute_score

async def main():
    longest = chats[-{N_HOOK_CALLS}:]
    calls = [compute_score("hh", text, None, {{"prompt": prompt}}) for prompt, text in longest]
    step = asyncio.gather(*calls)
    await asyncio.sleep(1)
    print("under way")
    return [each["score"] for each in await step]

pathlib.Path(sys.argv[1]).write_text(json.dumps(asyncio.run(main())))
"""


def read_chats():
    """Return the distinct turns of HH-RLHF, whole and cut off, with the longest last."""
    if not HH.exists():
        pytest.skip(f"HH-RLHF is not at {HH}")
    chats = {}
    for row in map(json.loads, gzip.decompress(HH.read_bytes()).splitlines()):
        for turn in (row["chosen"] + row["rejected"]).split("\n\nHuman: ")[1:]:
            prompt, _, response = turn.partition("\n\nAssistant: ")
            for share in (1, 0.6, 0.3):
                chats[prompt.strip(), response[: int(share * len(response))].strip()] = None
    chosen = [chat for chat in chats if all(chat)][:N_FUTURES]
    assert len(chosen) == N_FUTURES
    return sorted(chosen, key=lambda chat: len(chat[1]))


@torch.no_grad()
def score_with_transformers(prompt, response):
    tokenizer, model = reference.load()
    chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": response}]
    return model(torch.tensor([tokenizer.apply_chat_template(chat)["input_ids"]])).logits.item()


@pytest.fixture
def login(monkeypatch):
    monkeypatch.setenv("FORK_SERVERS", "")  # A fork would have the limit of its server.
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (1024, before[1]))
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_every_reward_arrives_although_the_ingress_is_killed(tmp_path, login):
    def start(name, program, init=None, **variables):
        words = [sys.executable, "-c", PREAMBLE + program, f"{name}.json", json.dumps(init)]
        login()
        return service.spawn(words, tmp_path / f"{name}.log", **variables)

    chats = read_chats()
    (tmp_path / "chats.json").write_text(json.dumps(chats))
    assert "RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH" not in os.environ

    login()
    with serving(
        tmp_path, {"args.scheduler.dedupe_s": 0}, nodes=[{"num-cpus": 4}], base=SHIPPED
    ) as service:
        processes = psutil.Process().children(recursive=True)
        [proxy] = [each for each in processes if each.name().startswith("ray::Proxy")]
        until(lambda: proxy.rlimit(psutil.RLIMIT_NOFILE)[0] > 1024)

        same = start("same", FUTURES, {})
        assert same.wait(1000) == 0, same.log[-3000:]

        own_ray = {"address": "local", "include_dashboard": False, "object_store_memory": 2**27}
        other = start("other", FUTURES, own_ray, REWARD_CLUSTER_URL=service.url)
        other.wait_for("under way")
        hook = start("hook", HOOK, REWARD_CLUSTER_URL=service.url)
        hook.wait_for("under way")
        until(lambda: psutil.Process(hook.pid).num_fds() > 64)

        kill(*actors("Ingress", "reward").values())
        for job in (other, hook):
            assert job.wait(1000) == 0, job.log[-3000:]
        assert "plain 500" in other.log, "the Ingress must have died under load"
        assert "failed the health check" not in service.program.log

    right = [score_with_transformers(*chat) for chat in chats]
    for name, n in (("same", N_FUTURES), ("other", N_FUTURES), ("hook", N_HOOK_CALLS)):
        rewards = json.loads((tmp_path / f"{name}.json").read_text())
        error = max(abs(a - b) for a, b in zip(rewards, right[-n:], strict=True))
        print(f"{name}: {n} rewards agree within {error:.1e}")
        assert error <= 1e-4
