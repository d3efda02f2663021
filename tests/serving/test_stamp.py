"""Every message that leads to a reward is refused unless it comes from the same release."""

import pickle

import pytest
from ray import serve

from cluster import ClusterConfig, EngineConfig, __version__
from cluster.config.loader import parse_config
from cluster.errors import NotReady
from cluster.runtime.names import REPLICA
from cluster.runtime.ray_patches import route_in_serve_thread
from cluster.serving.batching.model_free import Coordinator
from cluster.serving.replica.backends import get_backend_factory
from cluster.serving.replica.replica import Replica
from cluster.serving.rewards.deployment import Rewards
from cluster.serving.scoring.part_fetcher import fetch_parts
from cluster.serving.stamp import from_bytes, is_other_release, to_bytes

CONFIG = parse_config(ClusterConfig, {"rewards": {"a": {"rule": {"regex": {}}}}})
MOVED_CLASS = b"cmodule_of_another_release\nRequest\n."
MESSAGES = {
    "99.0.0": b"release 99.0.0\n" + MOVED_CLASS,
    f"{__version__}1": f"release {__version__}1\n".encode() + MOVED_CLASS,
    "an earlier release": pickle.dumps(("no stamp",)),
}


@pytest.mark.parametrize(("sender", "message"), MESSAGES.items(), ids=MESSAGES)
def test_another_releases_message_is_not_unpickled_and_may_be_retried(sender, message):
    with pytest.raises(NotReady, match=f"{__version__}, .* runs {sender}.*`disconnect`") as raised:
        from_bytes(message)

    assert raised.value.retryable
    assert is_other_release(pickle.loads(pickle.dumps(raised.value.at(3))))


async def test_each_deployment_checks_the_stamp():
    message = MESSAGES["99.0.0"]
    replica = Replica(EngineConfig(), get_backend_factory("sleep", CONFIG.replica.fake_gpu), 60)
    coordinator = Coordinator(CONFIG)
    calls = [
        replica.score_bytes(message),
        replica.label_mass(message, ["A"]),
        anext(Rewards(CONFIG).stream(message)),
        coordinator.query(message),
        coordinator.observe(message),
    ]

    for call in calls:
        with pytest.raises(NotReady, match=r"99\.0\.0"):
            await call
    assert from_bytes(await coordinator.query(to_bytes("plan"))).rewards == CONFIG.rewards


@pytest.mark.ray
async def test_a_process_that_lacks_the_method_counts_as_another_release(plain_app):
    handle = route_in_serve_thread(serve.get_deployment_handle(REPLICA, plain_app))

    with pytest.raises(NotReady) as raised:
        await anext(fetch_parts(handle, "score_stream", to_bytes(None), None))

    assert is_other_release(raised.value)
