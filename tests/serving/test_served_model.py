"""A score comes from the model that it names, across redeployments and failed updates."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import itertools
import shutil
import sys
import threading

import pytest
import ray
from ray import serve
from ray.serve.schema import ServeDeploySchema
from support.checkpoints import save_adapter
from support.processes import actors
from support.serving import TEST_TIMEOUT_S, client_of, deploy, deployed, until

from cluster.checkpoint import locate
from cluster.client.connect import connect, disconnect
from cluster.client.ray_client import RewardService
from cluster.config import EngineConfig, FakeGpuConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.offline import OfflineScorer
from cluster.errors import TooLong
from cluster.launch.serve import foreground
from cluster.serving.replica.backends import SleepBackend, fake_reward
from cluster.serving.state.probes import call_all_replicas
from cluster.serving.status.status import snapshot
from cluster.types import Score

pytestmark = pytest.mark.ray
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])

CHATS = [("What is 2 + 2?", "4"), ("What is 2 + 2?", "5"), ("Hi", "Hello!")]
APP = "rolling"


def other_template(source, folder):
    """A copy of the model whose template ends every turn with one more line."""
    from transformers import AutoTokenizer

    shutil.copytree(source, folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.chat_template = tokenizer.chat_template.replace("<|eot_id|>", "\n!<|eot_id|>")
    tokenizer.save_pretrained(folder)
    return str(folder)


class FingerprintedBackend(SleepBackend):
    """A fake GPU that accepts only token ids from its model's tokenizer."""

    def __init__(self, config):
        super().__init__(config, FakeGpuConfig(flops_per_token=0.0))
        encoder = ChatEncoder.load(config)
        self.info = dataclasses.replace(self.info, encoder=encoder.fingerprint)


def test_a_client_uses_its_apps_current_tokenizer_after_a_redeployment(
    plain_app, configure, byte_tokenizer, tmp_path
):
    def rewards(service):
        return [score.reward for score in service.score(CHATS, deadline_s=TEST_TIMEOUT_S)]

    def fake(model, revision="r1"):
        encoder = ChatEncoder.load(EngineConfig(model=model))
        return [fake_reward(encoder.encode(chat).input_ids, revision) for chat in CHATS]

    other = other_template(byte_tokenizer, tmp_path / "other")
    assert fake(byte_tokenizer) != fake(other)

    one = {"num_replicas": 1}
    with deployed(configure(engine={"model": other}), "another", one, FingerprintedBackend):
        first = RewardService(plain_app)
        second = RewardService("another")
        assert rewards(first) == fake(byte_tokenizer)
        assert rewards(second) == fake(other)
        assert connect("another")._actor_id == second.client._actor_id

        serve.delete("another")
        waiting = second.client.score.remote([[1, 2, 3]])
        deploy(
            configure(engine={"revision": "r2", "max_tokens": 60}),
            "another",
            one,
            FingerprintedBackend,
        )

        assert rewards(second) == fake(byte_tokenizer, "r2")
        (score,) = ray.get(waiting, timeout=TEST_TIMEOUT_S)
        assert score.reward == fake_reward([1, 2, 3], "r2")
        (refused,) = second.score([[1] * 61])
        assert isinstance(refused, TooLong), "the new limit holds as well"

    for app in (plain_app, "another"):
        assert disconnect(app)
        assert not disconnect(app)


def redeploy(model, adapters=(), content=None):
    """Deploy the real engine, and wait until both replicas serve `model` or report a load error.

    Each folder in `adapters` is deployed under its name. For `content`, see `WeightsConfig`.
    """
    named = {folder.name: str(folder) for folder in adapters}
    replica = {
        "name": "Replica",
        "num_replicas": 2,
        "user_config": {"model": model, "adapters": named, "content": content},
        "ray_actor_options": {"num_cpus": 1},
    }
    block = {
        "name": APP,
        "route_prefix": None,
        "import_path": "cluster.serving.app:build",
        "args": {"engine": {"device": "cpu", "dtype": "float32"}},
        "deployments": [replica],
    }
    foreground.deploy(ServeDeploySchema.model_validate({"applications": [block]}))
    until(lambda: APP in serve.status().applications)

    def settled():
        models = snapshot(APP).models
        there = [
            (each.model == model and each.adapters.keys() == named.keys())
            or model in str(each.load_error)
            for each in models
        ]
        return there == [True, True] and snapshot(APP).status == "RUNNING"

    until(settled)


@pytest.fixture(scope="module")
def client(ray_cluster):
    redeploy("tiny")
    with client_of(APP) as actor:
        yield actor
    serve.delete(APP)


@functools.cache
def engine(model):
    config = EngineConfig(model=model, device="cpu", dtype="float32", prompt_cache_mib=0)
    return OfflineScorer.load(config)


def expected_rewards(model, chats):
    """Return the offline engine's rewards, computed without the prefix cache."""
    return [score.reward for score in engine(model).score(chats)]


def score_chats(client, chats):
    scores = ray.get(client.score.remote(chats, 0, TEST_TIMEOUT_S))
    return [score.reward for score in scores], {score.model for score in scores}


def prompt_counts():
    replicas = serve.get_deployment_handle("Replica", APP)
    stats = asyncio.run(call_all_replicas(replicas, "prompt_cache", timeout_s=300))
    return [sum(getattr(each, name) for each in stats) for name in ("hits", "misses")]


@pytest.mark.core
def test_idle_replicas_compute_each_prompt_once_with_identical_scores(client):
    prompts = [f"Tell me about the number {i}." for i in range(3)]
    chats = [(prompt, answer) for answer in ("Odd.", "Even.", "No.") for prompt in prompts]
    before = prompt_counts()
    assert [score_chats(client, [chat])[0] for chat in chats] == [
        [r] for r in expected_rewards("tiny", chats)
    ]
    added = [now - then for now, then in zip(prompt_counts(), before, strict=True)]
    assert added == [6, 3]


def test_weights_that_cannot_be_loaded_leave_the_old_ones_serving(client):
    redeploy("/nowhere")
    assert score_chats(client, CHATS) == (expected_rewards("tiny", CHATS), {"tiny"})
    redeploy("tiny")
    assert {model.load_error for model in snapshot(APP).models} == {None}


@pytest.mark.core
def test_a_rolling_update_drops_no_request_and_no_call_mixes_models(client, tmp_path):
    """The tokenizer and the cached results follow the weights, also in a rollback."""
    other = other_template(locate("tiny"), tmp_path / "other")
    assert expected_rewards("tiny", CHATS) != expected_rewards(other, CHATS)
    before = set(actors("Replica", APP))
    stop = threading.Event()
    calls = []

    def load():
        for i in itertools.count():
            if stop.wait(0.03):
                return
            chats = [*CHATS, ("Name a number.", str(i))]
            calls.append((chats, *score_chats(client, chats)))

    loading = threading.Thread(target=load)
    loading.start()
    try:
        for model in (other, "tiny"):
            redeploy(model)
            assert score_chats(client, CHATS) == (expected_rewards(model, CHATS), {model})
            answered = len(calls)
            until(lambda n=answered: len(calls) > n + 3)
    finally:
        stop.set()
        loading.join(TEST_TIMEOUT_S)
    for chats, rewards, models in calls:
        (model,) = models
        assert rewards == expected_rewards(model, chats)
    assert {next(iter(models)) for _, _, models in calls} == {"tiny", other}
    assert set(actors("Replica", APP)) == before, "no process was replaced"


def test_adapters_come_and_go_under_load_and_each_scores_its_own_calls(client, tmp_path):
    """No call is lost or scored by the wrong adapter, and the base model is not reloaded."""
    pytest.importorskip("peft")
    first, second = (
        save_adapter(tmp_path / name, locate("tiny"), i) for i, name in enumerate("ab")
    )
    expected = {"": expected_rewards("tiny", CHATS)} | {
        folder.name: expected_rewards(str(folder), CHATS) for folder in (first, second)
    }
    assert len(set(map(tuple, expected.values()))) == 3
    stop = threading.Event()
    calls = []

    def load(names):
        for name in itertools.cycle(names):
            if stop.wait(0.1):
                return
            refs = client.score.remote(CHATS, 0, TEST_TIMEOUT_S, adapter=name)
            calls.append((name, ray.get(refs)))

    def wait_for_new_calls():
        """Wait for two calls per adapter, since one may already have been in flight."""
        n = len(calls)
        until(lambda: min(map([name for name, _ in calls[n:]].count, expected)) >= 2)

    redeploy("tiny", [first])
    threads = [threading.Thread(target=load, args=(names,)) for names in (["", "a"], ["b"])]
    for thread in threads:
        thread.start()
    try:
        wait_for_new_calls()
        for adapters in ([first, second], [first]):
            redeploy("tiny", adapters)
            wait_for_new_calls()
    finally:
        stop.set()
        for thread in threads:
            thread.join(TEST_TIMEOUT_S)
    copy = save_adapter(tmp_path / "copy", locate("tiny"), 2)
    save_adapter(first, locate("tiny"), 2)
    redeploy("tiny", [first], "saved again")
    again = expected_rewards(str(copy), CHATS)
    assert again != expected["a"]

    def score_with_first_adapter():
        results = ray.get(client.score.remote(CHATS, 0, TEST_TIMEOUT_S, adapter="a"))
        return [each.reward for each in results]

    until(lambda: score_with_first_adapter() == again)
    redeploy("tiny")
    for name, results in calls:
        for result, reward in zip(results, expected[name], strict=True):
            if isinstance(result, Score):
                assert result.reward == reward
                assert result.model == (f"tiny:{name}" if name else "tiny")
            else:
                assert name == "b"
                assert result.code == "unknown_adapter"
    by_second = [isinstance(results[0], Score) for name, results in calls if name == "b"]
    assert [scored for scored, _ in itertools.groupby(by_second)] == [False, True, False]
