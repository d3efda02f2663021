"""With `min_replicas: 0`, an idle service has no replica, and nothing but a request starts one."""

import asyncio
import time
from contextlib import contextmanager
from unittest.mock import Mock

import httpx
import numpy as np
import pytest
import ray
from click.testing import CliRunner
from ray import serve
from support.heads import PLAIN, save_family
from support.hosted import HostedJudge
from support.processes import actors, kill
from support.scoring import load_engine
from support.serving import SHIPPED, TEST_TIMEOUT_S, Ledger, client_of, config_file, until

from cluster import HttpClient, RewardService, disconnect
from cluster.cli import main
from cluster.doctor.service import app_checks, url_checks
from cluster.errors import DeadlineExceeded, InvalidInput, NotReady, UnknownAdapter
from cluster.serving.replica.backends import fake_reward
from cluster.serving.state.scale_to_zero import StandbyRecord
from cluster.serving.status.status import snapshot

pytestmark = [
    pytest.mark.ray,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:The `metrics_interval_s` field:DeprecationWarning"),
]
APP = "zero"
IDS = [7, 8, 9]
TENSORS = {"model.weight": np.ones((2, 3), np.float32), "score.weight": np.ones((1, 2), np.float32)}
REPORTS = {"metrics_interval_s": 0.5, "look_back_period_s": 2.0}


class Operator:
    """Deploys the shipped config with simulated GPUs and `min_replicas: 0`."""

    def __init__(self, folder, cluster, port, tokenizer, app=APP):
        self.folder = folder
        self.address = cluster.address
        self.app = app
        self.url = f"http://127.0.0.1:{port}/{app}"
        bounds = {"min_replicas": 0, "max_replicas": 2}
        delays = {"upscale_delay_s": 0, "downscale_delay_s": 1}
        self.settings = {
            "app.name": app,
            "app.route_prefix": f"/{app}",
            "http_options.port": port,
            "args.engine": {"device": "cpu"},
            "args.replica": {"backend": "sleep"},
            "args.scheduler.dedupe_s": 3600,
            "Replica.user_config": {"model": tokenizer, "revision": "r1", "adapters": {"a": "A"}},
            "Replica.ray_actor_options": {"num_cpus": 0},
            "Replica.autoscaling_config": bounds | delays | REPORTS,
            "Batcher.autoscaling_config": {"min_replicas": 1, "max_replicas": 1} | REPORTS,
            # These requests have no rhythm for which a replica should be kept.
            "app.autoscaling_policy.policy_kwargs": {"target_drain_s": 1.0},
        }

    def run(self, *words, status=0):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ray, "shutdown", Mock())  # this process stays in the shared Ray
            done = CliRunner().invoke(main, [*words, f"--address={self.address}"])
        assert done.exit_code == status, done.output
        return done.output

    def deploy(self, changes=None, *flags, status=0):
        file = config_file(self.folder, self.settings | (changes or {}), base=SHIPPED)
        return self.run("serve", str(file), "--non-blocking", *flags, status=status)

    def count_replicas(self):
        replicas = serve.status().applications[self.app].deployments["Replica"]
        return sum(replicas.replica_states.values())

    def wait_for_zero(self):
        until(lambda: self.count_replicas() == 0 and snapshot(self.app).standby_model)

    @contextmanager
    def staying_at_zero(self):
        """Assert that the block starts no replica. Load reports take well under three seconds."""
        self.wait_for_zero()
        yield
        end = time.monotonic() + 3
        while time.monotonic() < end:
            assert self.count_replicas() == 0
            time.sleep(0.2)


@pytest.fixture(scope="module")
def operator(ray_cluster, http_port, byte_tokenizer, tmp_path_factory):
    operator = Operator(tmp_path_factory.mktemp("zero"), ray_cluster, http_port, byte_tokenizer)
    operator.deploy()
    assert StandbyRecord(APP).read().served, "a replica has checked the model"
    yield operator
    disconnect(APP)
    serve.delete(APP)


@pytest.fixture(scope="module")
def trainer(operator):
    with client_of(APP) as client:
        yield RewardService(client=client)


def score(client, **options):
    [result] = client.score([IDS], deadline_s=TEST_TIMEOUT_S, strict=True, **options)
    assert result.reward == fake_reward(np.array(IDS), result.revision)
    return result.revision


def test_probes_treat_zero_replicas_as_normal_and_start_none(operator, trainer):
    with operator.staying_at_zero(), HttpClient(operator.url) as http:
        for client in (http, trainer):
            until(client.ready)
            assert client.model().revision == "r1"
        assert httpx.get(f"{operator.url}/healthz").is_success
        body = {"conversations": [{"prompt": "Hi", "response": "Hello"}]}
        assert httpx.post(
            f"{operator.url}/v1/tokenize", json=body, timeout=TEST_TIMEOUT_S
        ).is_success

        shown = operator.run("status", f"--app={APP}", "--once", "--interval=0.1")
        assert "the next request starts one" in shown
        for checks in (list(app_checks(APP)), list(url_checks(operator.url, None))):
            assert [check.name for check in checks if check.state != "ok"] == ["scoring"], checks
            assert checks[-1].state == "note"

        trainer.sleep(deadline_s=TEST_TIMEOUT_S)
        with pytest.raises(NotReady, match="asleep"):
            trainer.update_weights(TENSORS, "asleep")
        trainer.wake(deadline_s=TEST_TIMEOUT_S)

        assert "Serving" in operator.deploy(), "the config is unchanged"


def test_a_request_starts_a_replica_and_waits_for_it_until_its_deadline(operator, trainer):
    operator.wait_for_zero()
    [late] = trainer.score([[1, 2, 3]], deadline_s=0.2)
    assert isinstance(late, DeadlineExceeded)
    with HttpClient(operator.url) as http:
        assert score(http, adapter="a") == "A+r1"
        [unknown] = http.score([IDS], adapter="b")
    assert isinstance(unknown, UnknownAdapter)


@pytest.mark.parametrize("victim", ["Batcher", "controller"])
def test_no_reward_is_lost_if_a_process_dies_while_a_replica_starts(operator, trainer, victim):
    operator.wait_for_zero()
    ledger = Ledger(trainer.client)
    ledger.submit(8)
    until(operator.count_replicas)
    kill(*actors(victim, APP).values())
    ledger.submit(8)
    ledger.check("r1")
    until(lambda: snapshot(APP).serves)


def test_no_reward_is_lost_while_the_last_replica_stops(operator, trainer):
    ledger = Ledger(trainer.client)
    ledger.submit(2)
    ledger.check("r1")
    until(lambda: not snapshot(APP).models)
    ledger.submit(8)
    ledger.check("r1")


def test_weights_can_be_updated_at_zero_and_survive_it(operator, trainer):
    operator.wait_for_zero()
    with pytest.raises(InvalidInput, match="has shape"):
        trainer.update_weights({"score.weight": np.ones(5, np.float32)}, "bad", partial=True)
    trainer.update_weights(TENSORS, "step-1")
    operator.wait_for_zero()
    until(lambda: trainer.model().revision == "step-1")
    assert score(trainer) == "step-1"


def test_a_model_deployed_at_zero_replaces_the_cached_rewards(operator, trainer):
    before = score(trainer)
    operator.wait_for_zero()
    operator.deploy({"Replica.user_config.revision": "r2"})
    assert before != "r2"
    assert score(trainer) == "r2"
    operator.wait_for_zero()
    assert snapshot(APP).standby_model.revision == "r2"


def test_an_ingress_and_a_batcher_restart_without_a_replica(operator):
    def find_actors():
        return actors("Ingress", APP) | actors("Batcher", APP)

    def are_replaced():
        assert operator.count_replicas() == 0
        return len(find_actors().keys() - old.keys()) == 2 and snapshot(APP).serves

    with operator.staying_at_zero():
        old = find_actors()
        kill(*old.values())
        until(are_replaced)


@pytest.fixture
def other(ray_cluster, http_port, byte_tokenizer, tmp_path):
    yield Operator(tmp_path, ray_cluster, http_port, byte_tokenizer, "zero-other")
    serve.delete("zero-other")


def test_a_hosted_judge_scales_to_zero_under_serves_own_policy(other, random_checkpoint, tmp_path):
    model = save_family(tmp_path / "lm", random_checkpoint, PLAIN)
    judge = {"prompt": "Is this right? {{ response }}", "labels": {"Yes": 1.0, "No": 0.0}}
    del other.settings["app.autoscaling_policy.policy_kwargs"]
    other.deploy(
        {
            "app.autoscaling_policy": None,
            "args.engine": {"device": "cpu", "head": "judge"},
            "args.replica": {},
            "args.rewards": {"right": {"judge": {"app": "self", **judge}}},
            "Replica.user_config": {"model": str(model)},
        },
        "--drop-in-use",  # The file omits the application of the earlier tests.
    )

    with other.staying_at_zero():
        assert list(url_checks(other.url, None))[-1].state == "note"

    chat = ("What is 7 + 5?", "12")
    with HttpClient(other.url) as http:
        [result] = http.score([chat], deadline_s=TEST_TIMEOUT_S, strict=True)

    [expected] = asyncio.run(HostedJudge(load_engine(model, head="judge"), **judge).score([chat]))
    assert result.reward == pytest.approx(expected.value, abs=1e-6)


def test_a_model_that_cannot_load_is_never_running_and_ends_the_command(other, tmp_path):
    def has_failed():
        status = serve.status().applications[other.app].status
        assert status != "RUNNING", "KubeRay would move traffic to it"
        return status in ("UNHEALTHY", "DEPLOY_FAILED")

    empty = tmp_path / "empty"
    empty.mkdir()
    changes = {"args.replica": {}, "Replica.user_config": {"model": str(empty)}}

    other.deploy(changes, "--drop-in-use", "--timeout=0", status=2)
    until(has_failed)
    until(lambda: httpx.get(f"{other.url}/healthz", timeout=TEST_TIMEOUT_S).is_success)
    assert httpx.get(f"{other.url}/readyz", timeout=TEST_TIMEOUT_S).status_code == 503

    assert str(empty) in other.deploy(changes, status=2).rpartition("cannot be served:")[2]
