"""A client actor that is frozen while its results arrive holds up no other caller."""

from contextlib import ExitStack
from functools import partial

import pytest
from support.processes import frozen, pid
from support.serving import Gate, GatedBackend, client_of, deployed, get, until

from cluster import HttpClient, Score

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.core]

APP = "frozen-client"
BEFORE_THE_WATCHDOG_S = 60
FUNCTION = """
import pathlib, time

def tests(response, folder=None):
    while folder and not pathlib.Path(folder, "open").exists():
        pathlib.Path(folder, "held").touch()
        time.sleep(0.01)
    return len(response)
"""


@pytest.fixture(scope="module")
def model_gate(tmp_path_factory):
    return Gate(tmp_path_factory.mktemp("gate"))


@pytest.fixture(scope="module")
def other_job(ray_cluster, configure, http_port, model_gate, tmp_path_factory):
    """Yield an HTTP client of a service with a model and a function."""
    file = tmp_path_factory.mktemp("function") / "held.py"
    file.write_text(FUNCTION)
    function = {"call": f"{file}:tests", "processes": 1, "timeout_s": 300}
    config = configure(rewards={"quality": {"model": True}, "tests": function})
    backend = partial(GatedBackend, model_gate)
    with (
        deployed(config, APP, {}, backend, route_prefix=f"/{APP}"),
        HttpClient(f"http://127.0.0.1:{http_port}/{APP}") as client,
    ):
        client.score([("Hi", "Hello")], strict=True)
        yield client


def keep_scoring(client):
    """The later calls begin after the service has finished the frozen client's."""
    for i in range(5):
        client.score([("Hi", f"Hello {i}")], deadline_s=BEFORE_THE_WATCHDOG_S, strict=True)


def test_a_function_serves_others_while_a_client_is_frozen(other_job, tmp_path):
    with client_of(APP) as client:
        future = client.score.remote([("Hi", "four")], fields=[{"folder": str(tmp_path)}])
        until((tmp_path / "held").exists)

        with frozen(pid(client)):
            (tmp_path / "open").touch()
            keep_scoring(other_job)

        [score] = get(future)
        assert score.components["tests"].value == len("four")


def test_a_model_serves_others_while_a_streaming_client_is_frozen(other_job, model_gate):
    with client_of(APP) as client, ExitStack() as freeze:
        process = pid(client)
        with model_gate.shut():
            score_stream = client.score_stream.options(num_returns="streaming")
            stream = score_stream.remote([("Hi", "streamed")], rewards=["quality"])
            until(lambda: model_gate.n_held)
            freeze.enter_context(frozen(process))

        keep_scoring(other_job)
        freeze.close()

        [(_, score)] = map(get, stream)
        assert isinstance(score, Score)
