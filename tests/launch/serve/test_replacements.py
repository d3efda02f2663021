"""A deployment takes no application and no reward away from a job, unless the user allows it."""

from types import SimpleNamespace

import pytest
import ray
from ray import serve
from ray.serve.schema import ServeDeploySchema
from support.processes import actors, frozen, pid
from support.serving import TEST_TIMEOUT_S, client_of, until

from cluster import HttpClient, connect, disconnect
from cluster.errors import ConfigError
from cluster.launch.serve import app_users
from cluster.launch.serve.app_users import is_active, list_users
from cluster.launch.serve.deploy import call_replicas, wait_until_running
from cluster.launch.serve.replacements import check_replacements
from cluster.runtime import ray_private
from cluster.runtime.ray_jobs import get_current_job_id

RULE = {"rule": {"regex": {"pattern": "1"}}}


def make_schema(*applications):
    return ServeDeploySchema.model_validate({"applications": list(applications)})


@pytest.fixture(scope="module")
def apps(ray_cluster, byte_tokenizer):
    """Deploy a service, the application of one of its rewards, and one that is no service."""
    ours = {"import_path": "cluster.serving.app:build"}
    model = {"engine": {"model": byte_tokenizer, "device": "cpu"}, "replica": {"backend": "sleep"}}
    model["engine"]["adapters"] = {"strict": "strict-lora"}
    rewards = {"format": RULE, "safe": {"app": "safety"}}
    found = SimpleNamespace(
        top=ours | {"name": "top", "route_prefix": "/top", "args": {"rewards": rewards}},
        safety=ours | {"name": "safety", "route_prefix": None, "args": model},
        shop={"name": "shop", "route_prefix": "/shop", "import_path": "support.other_app:app"},
    )
    schema = make_schema(*vars(found).values())
    ray_private.deploy(schema)
    try:
        list(wait_until_running(schema, TEST_TIMEOUT_S))
        yield found
    finally:
        for name in vars(found):
            serve.delete(name)


def with_rewards(app, **rewards):
    return app | {"args": {"rewards": rewards}}


def with_adapters(app, in_engine, in_replica=None):
    engine = app["args"]["engine"] | {"adapters": in_engine}
    blocks = [{"name": "Replica", "user_config": {"adapters": in_replica}}]
    return app | {"args": app["args"] | {"engine": engine}, "deployments": blocks}


def check(*applications, may_drop=False):
    return "\n".join(check_replacements(make_schema(*applications), may_drop))


@pytest.mark.ray
@pytest.mark.slow
def test_only_what_is_in_use_is_protected(apps, http_port, monkeypatch):
    safe = {"app": "safety"}
    without_format = with_rewards(apps.top, safe=safe)

    assert "deleting the application 'top'" in check(apps.shop)
    assert "(changed: rewards)." in check(without_format, apps.safety, apps.shop)
    with pytest.raises(ConfigError, match="delete the application 'shop', which is no reward"):
        check(apps.top, apps.safety)

    with client_of("top"), pytest.raises(ConfigError, match="used by the client actor 'top/top'"):
        check(apps.safety, apps.shop)

    [batcher] = actors("Batcher", "safety").values()
    with monkeypatch.context() as patch, frozen(pid(batcher)):
        patch.setattr(app_users, "REPLY_TIMEOUT_S", 1.0)
        with pytest.raises(ConfigError, match="its Batcher does not respond"):
            check(apps.top, apps.shop)

    with HttpClient(f"http://127.0.0.1:{http_port}/top") as client:
        client.score([("Hi", "1")], rewards=["format"], strict=True)
    until(lambda: list_users("top") == ["an unnamed job"])
    refused = {
        "drop the reward 'format' from the application 'top'": [without_format, apps.safety],
        "delete the application 'top'": [apps.safety],
        "delete the application 'safety'": [apps.top],
        "drop the model and the adapter 'strict' from the application 'safety'": [
            apps.top,
            with_rewards(apps.safety, format=RULE),
        ],
        "replace the application 'top'": [
            apps.shop | {"name": "top", "route_prefix": "/top"},
            apps.safety,
        ],
    }
    for loss, applications in refused.items():
        with pytest.raises(ConfigError, match=f"{loss}, .* unnamed job.*--drop-in-use"):
            check(*applications, apps.shop)
    assert "It is used by an unnamed job" in check(may_drop=True)

    edited = with_rewards(apps.top, format=RULE | {"weight": 2}, safe=safe, added=RULE)
    assert "Updating the running application 'top'." in check(apps.top, apps.safety, apps.shop)
    assert "Replacing the running application 'top'" in check(edited, apps.safety, apps.shop)


@pytest.mark.ray
@pytest.mark.slow
def test_an_adapter_is_protected_wherever_the_config_lists_it(apps):
    strict = {"strict": "strict-lora"}
    without_strict = [with_adapters(apps.safety, {}), with_adapters(apps.safety, strict, {})]
    moved_and_retrained = with_adapters(apps.safety, {}, {"strict": "newer-lora"})

    with client_of("safety"):
        for safety in without_strict:
            with pytest.raises(ConfigError, match="drop the adapter 'strict' from the application"):
                check(apps.top, safety, apps.shop)
        check(apps.top, moved_and_retrained, apps.shop)


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.parametrize("name", ["", "myjob"])
def test_a_job_with_two_clients_is_listed_once(apps, http_port, monkeypatch, name):
    monkeypatch.setenv("REWARD_CLUSTER_JOB", name)
    ray_job = get_current_job_id()

    def has_history():
        reports = call_replicas("top", "Batcher", "runs", TEST_TIMEOUT_S)
        return any(run.job == name for report in reports for run in report.runs)

    with HttpClient(f"http://127.0.0.1:{http_port}/top") as client:
        client.score([("Hi", "1")], rewards=["format"], strict=True)
    until(has_history)
    actor = connect("top")
    try:
        ray.get(actor.ready.remote(TEST_TIMEOUT_S))
        assert list_users("top") == [f"the job {name or ray_job!r}"]
    finally:
        disconnect("top")


@pytest.mark.parametrize(
    ("pause_s", "idle_s", "expected"),
    [
        (10, 290, True),
        (10, 310, False),
        (900, 1700, True),
        (900, 1900, False),
        (10**5, 8000, False),
    ],
)
def test_a_job_with_long_steps_stays_active_between_them(pause_s, idle_s, expected):
    steps = [SimpleNamespace(started_at=at, ended_at=at) for at in (0, pause_s)]

    assert is_active(SimpleNamespace(steps=steps), now=pause_s + idle_s) is expected
