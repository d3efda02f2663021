"""Every client warns its caller once about padded token ids."""

import pytest
import ray

import cluster

pytestmark = pytest.mark.ray
PADDED = [[0, 0, 0, 5, 6]] * 2


@pytest.fixture
def caught():
    with pytest.warns(UserWarning, match="padding") as warnings:
        yield lambda: sum("padding" in str(each.message) for each in warnings)


@pytest.mark.parametrize("method", ["score", "stream"])
def test_blocking_clients(client, http_port, caught, method):
    services = cluster.HttpClient(f"127.0.0.1:{http_port}"), cluster.RewardService(client=client)
    for n, service in enumerate(services, 1):
        with service:
            for _ in range(2):
                assert len(list(getattr(service, method)(PADDED))) == 2
                assert caught() == n


@pytest.mark.parametrize("streams", [False, True])
async def test_asyncio_clients(client, http_port, caught, streams):
    over_http = cluster.AsyncHttpClient(f"127.0.0.1:{http_port}")
    for n, service in enumerate([over_http, cluster.AsyncRewardService(client=client)], 1):
        async with service:
            if streams:
                assert len([each async for each in service.stream(PADDED)]) == 2
            else:
                await service.score(PADDED)
        assert caught() == n


def test_futures_warn_once_per_job_and_keep_their_types(where, caught):
    actor = cluster.connect(**where)
    for _ in range(2):
        scores = ray.get(actor.score.remote([ray.put(PADDED[0])], job="a"))
        assert type(scores) is list
        assert caught() == 1
    rewards, _ = ray.get(actor.rewards.remote(PADDED, job="b"))
    assert type(rewards) is list
    assert caught() == 2
    stream = actor.score_stream.options(num_returns="streaming").remote(PADDED, job="c")
    assert [type(ray.get(each)) for each in stream] == [tuple, tuple]
    assert caught() == 3
