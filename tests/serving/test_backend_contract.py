"""What a service promises with any real backend, compared with plain Transformers and PEFT.

These tests use the engine. `ops/vllm-check` runs them with `replica.backend: vllm`.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psutil
import pytest
import torch
from support.bad_gpu import pack_tensors
from support.checkpoints import changed, edit_weights, save_adapter
from support.processes import actors, frozen, pid
from support.serving import TEST_TIMEOUT_S, client_of, deployed, until
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from cluster import HttpClient, RewardService
from cluster.checkpoint import locate
from cluster.config import ClusterConfig, EngineConfig, ReplicaConfig, SchedulerConfig
from cluster.errors import InvalidInput, NotFinite, TooLong, UnknownAdapter
from cluster.lab.chaos.damage import damage_replica, find_replicas
from cluster.serving.status.status import snapshot

pytestmark = pytest.mark.ray

VLLM_PYTHON = os.environ.get("TEST_VLLM_PYTHON")
APP = "backend"
MAX_TOKENS = 600
NAN_TOKEN = 4000
PROMPT = [7 + i % 250 for i in range(300)]
"""Longer than two of vLLM's cache blocks, so that a stale prefix cache changes the rewards."""
SEQUENCES = [[*PROMPT, 11], [*PROMPT, 12, 13], [9], PROMPT * 2]
ADAPTERS = {"with-head": {"task_type": "SEQ_CLS"}, "without-head": {"use_rslora": True}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Return a folder with the adapters, and the model `base`, in which one token gives NaN."""

    def spoil(weights):
        weights["model.embed_tokens.weight"][NAN_TOKEN] = torch.nan

    def flip_head(weights):
        weights["base_model.model.score.weight"].neg_()

    made = tmp_path_factory.mktemp("backend")
    changed(made / "base", locate("tiny"), spoil)
    for seed, (name, options) in enumerate(ADAPTERS.items()):
        save_adapter(made / name, made / "base", seed, **options)
    edit_weights(made / "with-head", flip_head, "adapter_model.safetensors")
    return made


@pytest.fixture(scope="module")
def service(ray_cluster, folder):
    engine = EngineConfig(
        model=str(folder / "base"),
        adapters={name: str(folder / name) for name in ADAPTERS},
        device="cpu",
        dtype="float32",
        numerics="fast",
        max_tokens=MAX_TOKENS,
        prompt_cache_mib=64,
    )
    replica = ReplicaConfig(backend="vllm" if VLLM_PYTHON else "engine")
    config = ClusterConfig(engine=engine, replica=replica, scheduler=SchedulerConfig(dedupe_s=0.0))
    environment = {"runtime_env": {"py_executable": VLLM_PYTHON}} if VLLM_PYTHON else {}
    options = {"ray_actor_options": {"num_cpus": 1, **environment}}
    with (
        deployed(config, APP, options, route_prefix=f"/{APP}"),
        client_of(APP) as actor,
        closing(RewardService(APP, client=actor)) as opened,
    ):
        yield opened


@pytest.fixture(scope="module")
def served(folder):
    """Return the weights that the service has. A test that updates them changes this dict too."""
    return load_reference(folder / "base").state_dict()


def load_reference(path):
    return AutoModelForSequenceClassification.from_pretrained(path, dtype=torch.float32)


@pytest.fixture
def expect(folder, served):
    """Return a function that scores sequences with Transformers and PEFT."""
    import peft

    def score(sequences, adapter=""):
        model = load_reference(folder / "base")
        model.load_state_dict(served)
        model = peft.PeftModel.from_pretrained(model, folder / adapter) if adapter else model
        with torch.inference_mode():
            logits = [model(input_ids=torch.tensor([ids])).logits.item() for ids in sequences]
        return pytest.approx(logits, abs=2e-4)

    return score


def rewards(service, chats=SEQUENCES, **options):
    scores = service.score(chats, deadline_s=TEST_TIMEOUT_S, strict=True, **options)
    return [score.reward for score in scores]


def update(service, served, version):
    torch.manual_seed(len(version))
    for name, tensor in served.items():
        served[name] = (tensor * (1 + 0.2 * torch.randn_like(tensor))).nan_to_num()
    service.update_weights(served, version=version)


def find_replica():
    (actor,) = actors("Replica", APP).values()
    return psutil.Process(pid(actor))


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_rewards_are_the_raw_logits_of_transformers(service, expect, folder, http_port):
    chat = [{"role": "user", "content": "What is 2 + 2?"}, {"role": "assistant", "content": "4"}]
    tokenizer = AutoTokenizer.from_pretrained(folder / "base")
    ids = tokenizer.apply_chat_template(chat)["input_ids"]
    with closing(HttpClient(f"127.0.0.1:{http_port}/{APP}")) as http:
        for client in (service, http):
            assert rewards(client, [chat, *SEQUENCES]) == expect([ids, *SEQUENCES])


def test_scores_and_the_model_state_their_origin(service, folder):
    info = service.model()
    (score,) = service.score(SEQUENCES[:1])
    assert score.model == str(folder / "base")
    assert score.revision == info.revision
    assert score.numerics == "fast"
    assert info.numerics == "fast"
    assert score.n_tokens == 301
    assert ("vLLM" in info.hardware) == ("vLLM" in info.execution_plan) == bool(VLLM_PYTHON)


def test_an_item_that_cannot_be_scored_fails_alone(service, expect):
    bad = [[7] * (MAX_TOKENS + 1), [], [10**6], [*PROMPT, NAN_TOKEN, *PROMPT[:200]]]
    results = service.score([*bad, *SEQUENCES])
    kinds = [TooLong, InvalidInput, InvalidInput, NotFinite]
    assert [(error.item, type(error)) for error in results[:4]] == list(enumerate(kinds))
    assert [score.reward for score in results[4:]] == expect(SEQUENCES)
    assert type(service.score([[7]], adapter="absent")[0]) is UnknownAdapter
    others = [[20 + i] * (i + 1) for i in range(200)]  # They reuse the memory that held the NaN.
    assert rewards(service, others)[::20] == expect(others[::20])


def test_concurrent_calls_get_the_rewards_of_their_own_adapters(service, expect, folder):
    names = ["", *ADAPTERS] * 3
    with ThreadPoolExecutor(len(names)) as pool:
        found = list(pool.map(lambda name: rewards(service, adapter=name), names))
    assert found == [expect(SEQUENCES, name) for name in names[:3]] * 3
    (score,) = service.score([[7]], adapter="with-head")
    assert (score.model, score.revision) == service.model().source("with-head")


def test_a_complete_update_replaces_cached_prefixes_and_reaches_adapters(service, served, expect):
    before = [rewards(service, adapter=name) for name in ("", *ADAPTERS)]
    update(service, served, "first")
    for name, old in zip(("", *ADAPTERS), before, strict=True):
        assert rewards(service, adapter=name) == expect(SEQUENCES, name) != old
    assert service.score([[7]])[0].revision == "first"
    assert service.score([[7]], adapter="with-head")[0].revision.endswith("+first")


def test_a_partial_update_is_applied_exactly_or_rejected(service, served, expect):
    name = "model.layers.0.self_attn.k_proj.weight"
    part = {name: -served[name]}
    if VLLM_PYTHON:
        with pytest.raises(InvalidInput, match="cannot apply a partial update"):
            service.update_weights(part, version="part", partial=True)
    else:
        service.update_weights(part, version="part", partial=True)
        served.update(part)
    assert rewards(service) == expect(SEQUENCES)


@pytest.mark.parametrize("level", [1, 2])
def test_updated_weights_survive_sleep(service, served, expect, level):
    update(service, served, "z" * level)
    children = find_replica().children()
    service.sleep(level)
    assert service.is_sleeping()
    assert [has_ended(child) for child in children] == [level == 2] * len(children)
    service.wake()
    assert rewards(service) == expect(SEQUENCES)


@pytest.mark.parametrize("victim", ["replica", "vllm"] if VLLM_PYTHON else ["replica"])
def test_a_call_outlives_a_killed_process(service, served, expect, victim):
    update(service, served, f"before killing {victim}")
    replica = find_replica()
    processes = [replica, *replica.children()]
    target = processes[victim == "vllm"]
    with ThreadPoolExecutor(1) as pool:
        with frozen(target.pid):
            call = pool.submit(rewards, service)
            until(lambda: snapshot(APP).queue.running_tokens)
            target.kill()
        assert call.result() == expect(SEQUENCES)
    until(lambda: all(map(has_ended, processes)))


def test_calls_wait_while_a_replica_with_damaged_weights_is_replaced(service, served, expect):
    def overwrite(backend, tensors):
        backend.load_weights(tensors, backend.info.revision)

    update(service, served, "before the damage")
    assert not snapshot(APP).faulty_replicas, "no earlier test may have raised a false alarm"
    [(replica_id, actor)] = find_replicas(APP).items()
    damaged = served | {"model.norm.weight": -served["model.norm.weight"]}

    assert damage_replica(actor, overwrite, pack_tensors(damaged))
    service.sleep()
    service.wake()

    assert rewards(service) == expect(SEQUENCES)
    assert [fault.replica for fault in snapshot(APP).faulty_replicas] == [replica_id]


if VLLM_PYTHON:

    def test_an_idle_replica_whose_vllm_died_is_replaced_with_its_weights(service, served, expect):
        update(service, served, "before an idle death")
        replica = find_replica()
        replica.children()[0].kill()
        until(lambda: has_ended(replica))
        assert rewards(service) == expect(SEQUENCES)

    def test_a_replica_wakes_although_vllm_died_while_it_slept(service, expect):
        service.sleep()
        find_replica().children()[0].kill()
        service.wake()
        assert rewards(service) == expect(SEQUENCES)
