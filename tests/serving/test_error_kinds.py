"""The kinds of a real service's errors reach futures and HTTP clients."""

import pytest
import ray
from ray import serve
from support.serving import TEST_TIMEOUT_S, client_of, deploy

from cluster import ClusterConfig, HttpClient
from cluster.config.loader import parse_config

pytestmark = [pytest.mark.ray, pytest.mark.slow]

APP = "kinds"


def test_a_total_and_its_component_arrive_with_their_kind(ray_cluster, http_port):
    function = {"call": "support.reward_functions:passes_on", "timeout_s": TEST_TIMEOUT_S}
    config = parse_config(ClusterConfig, {"rewards": {"own": function}})
    chats = [("Hi", "Yes")] * 2
    fields = [{"kind": "timeout"}, {"kind": "out_of_memory"}]
    deploy(config, APP, {}, route_prefix=f"/{APP}")
    try:
        with client_of(APP) as actor, HttpClient(f"http://127.0.0.1:{http_port}/{APP}") as http:
            on_ray = ray.get(actor.score.remote(chats, fields=fields), timeout=TEST_TIMEOUT_S)
            over_http = http.score(chats, fields=fields)
    finally:
        serve.delete(APP)

    for errors in (on_ray, over_http):
        assert [error.kind for error in errors] == ["timeout", None]
        assert [error.components["own"].kind for error in errors] == ["timeout", None]
